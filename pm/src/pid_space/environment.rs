//! Environments as lists of `NAME=VALUE` pairs.

use std::io;
use std::path::Path;

fn name_of(pair: &[u8]) -> &[u8] {
    pair.split(|byte| matches!(byte, b'=' | 0)).next().unwrap_or_default()
}

/// True if `env` has a variable with the name of `pair`, which may also be a bare name.
pub fn has<T: AsRef<[u8]>>(env: &[T], pair: impl AsRef<[u8]>) -> bool {
    let name = name_of(pair.as_ref());
    env.iter().any(|set| name_of(set.as_ref()) == name)
}

/// Adds `pairs` to `env`, in place of the variables of the same names. A bare name only removes its variable.
pub fn replace<T: AsRef<[u8]>>(env: &mut Vec<T>, pairs: impl IntoIterator<Item = T>) {
    let pairs = Vec::from_iter(pairs);
    env.retain(|old| !has(&pairs, old));
    env.extend(pairs.into_iter().filter(|pair| pair.as_ref().contains(&b'=')));
}

/// The pairs in a file that has one on each line. A missing file has none.
///
/// # Errors
/// The file exists, but cannot be read. The message names it.
pub fn read(path: &Path) -> io::Result<Vec<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.lines().map(String::from).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_name_is_replaced() {
        let mut env = vec!["A=1", "AB=2", "B=A=3", "A=4"];
        replace(&mut env, ["A=5", "C="]);
        assert_eq!(env, ["AB=2", "B=A=3", "A=5", "C="]);
        replace(&mut env, ["A", "B\0"]);
        assert_eq!(env, ["AB=2", "C="]);
    }

    #[test]
    fn an_unreadable_file_is_not_taken_for_an_empty_one() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(&directory.path().join("missing")).unwrap().is_empty());
        assert_eq!(read(directory.path()).unwrap_err().kind(), io::ErrorKind::IsADirectory);
    }
}
