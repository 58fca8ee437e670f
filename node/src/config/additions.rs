//! The keys of `node.toml` that are newer than [`NodeConfig`], to which no field can be added without breaking its
//! users.

use super::NodeConfig;
use serde::Deserialize;
use toml::de::{DeTable, Deserializer, Error};

const KEYS: [&str; 2] = ["io_threads", "cipher"];

#[derive(Debug, Deserialize)]
pub(crate) struct AddedKeys {
    /// Threads of each daemon for bulk data, 1 to 64. Default: as many as the cores and the links call for.
    pub io_threads: Option<ThreadCount>,
    /// The cipher for file data on encrypted links: `"fastest"`, or `"aes-gcm"` to allow no other. Default:
    /// `"fastest"`.
    #[serde(default)]
    pub cipher: CipherChoice,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CipherChoice {
    #[default]
    Fastest,
    AesGcm,
}

impl AddedKeys {
    /// The keys that are set, as lines for the start of the file.
    pub(super) fn lines(&self) -> String {
        let cipher = if self.cipher == CipherChoice::AesGcm { "cipher = \"aes-gcm\"\n" } else { "" };
        self.io_threads.map(|count| format!("io_threads = {}\n", count.0)).unwrap_or_default() + cipher
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(crate) struct ThreadCount(pub usize);

impl TryFrom<toml::Value> for ThreadCount {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<ThreadCount, Self::Error> {
        let count = value.as_integer().filter(|count| (1..=64).contains(count));
        count
            .map(|count| ThreadCount(count as usize))
            .ok_or("io_threads must be from 1 to 64, or be left out")
    }
}

/// Reads all keys of a `node.toml`.
pub(super) fn parse(text: &str) -> Result<(NodeConfig, AddedKeys), Error> {
    let mut table = DeTable::parse(text)?;
    for key in KEYS {
        table.get_mut().remove(key);
    }
    let config = NodeConfig::deserialize(Deserializer::from(table)).map_err(|mut error| {
        error.set_input(Some(text));
        error
    })?;
    Ok((config, toml::from_str(text)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storing_a_loaded_configuration_keeps_io_threads() {
        let directory = tempfile::tempdir().unwrap();
        let state = crate::config::StateDir(directory.path().into());
        let text = "cluster='c'\nid=1\nname='n'\naddress='10.0.0.1'\nio_threads=8\ncipher='aes-gcm'";
        std::fs::write(state.config_file(), text).unwrap();
        state.store(&state.load().unwrap()).unwrap();
        assert_eq!(state.load_all().unwrap().1.io_threads, Some(ThreadCount(8)));
        assert_eq!(state.load_all().unwrap().1.cipher, CipherChoice::AesGcm);
    }

    #[test]
    fn io_threads_is_read_beside_the_other_keys_and_errors_name_their_line() {
        let read = |line| parse(&format!("cluster='c'\nid=1\nname='n'\naddress='::1'\n{line}"));
        assert_eq!(read("").unwrap().1.io_threads, None);
        assert_eq!(read("io_threads = 8").unwrap().1.io_threads, Some(ThreadCount(8)));
        for wrong in
            ["io_threads = 0", "io_threads = 65", "io_threads = 'all'", "io_thread = 8", "cipher = 'des'"]
        {
            let error = read(wrong).unwrap_err().to_string();
            assert!(error.contains("line 5") && error.contains(wrong), "{error}");
        }
    }
}
