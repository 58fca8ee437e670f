//! The files of `ssi service apply`.

use super::options::Options;
use crate::Error;
use crate::error::ServicesError;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a text file of limited size, in UTF-8 with or without a byte order mark.
pub fn read_text(path: &Path) -> Result<String, Error> {
    let (mut bytes, refuse) =
        (Vec::new(), |why: &str| ServicesError::File { path: path.into(), why: why.into() });
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|source| Error::File { path: path.into(), source })? as u64 > FILE_BYTES_MAX {
        return Err(refuse("the file is larger than 1 MiB").into());
    }
    let text =
        String::from_utf8(bytes).map_err(|_| refuse("the file is not UTF-8; save it in that encoding"))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// The services of a file, by name.
pub fn read(path: &Path) -> Result<BTreeMap<String, Options>, Error> {
    parse(&read_text(path)?).map_err(|why| ServicesError::File { path: path.into(), why }.into())
}

fn parse(text: &str) -> Result<BTreeMap<String, Options>, String> {
    const FORMAT: &str = "each service needs a table, which starts with a line such as [web]";
    let describe = |error: toml::de::Error| error.to_string().trim_end().to_owned();
    let tables: toml::Table = toml::from_str(text).map_err(describe)?;
    match tables.iter().find(|(_, value)| !value.is_table()) {
        Some((key, _)) => Err(format!("{key:?} belongs to no service: {FORMAT}")),
        None if tables.is_empty() => Err(format!("it has no services: {FORMAT}")),
        None => toml::from_str(text).map_err(describe),
    }
}
