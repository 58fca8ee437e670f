//! Checks of the paths in a definition. Pure.

use crate::error::Error;
use std::path::Path;

pub const BYTES_MAX: usize = 1024;

pub fn check_text(text: &str) -> Result<(), Error> {
    if text.len() > BYTES_MAX || text.contains(char::is_control) { Err(Error::BadText) } else { Ok(()) }
}

/// Removes `.` and surplus slashes from an absolute path.
pub fn normalize(path: &str) -> Result<String, Error> {
    check_text(path)?;
    let names: Vec<_> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if !path.starts_with('/') || names.contains(&"..") {
        return Err(Error::NotAbsolute(path.into()));
    }
    Ok(format!("/{}", names.join("/")))
}

/// True if they are equal, or one is inside the other.
pub fn overlap(one: impl AsRef<Path>, other: impl AsRef<Path>) -> bool {
    one.as_ref().starts_with(&other) || other.as_ref().starts_with(one)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn all_spellings_of_a_path_have_one_form(
            names in prop::collection::vec("[a-z é:-][a-z.]{0,3}", 0..4),
            gap in "/(/|\\./){0,2}",
        ) {
            let plain = format!("/{}", names.join("/"));
            prop_assert_eq!(&normalize(&format!("{gap}{}{gap}", names.join(&gap))).unwrap(), &plain);
            for bad in [plain[1..].to_owned(), format!("{plain}/.."), format!("{plain}\n"), format!("{plain:x<1025}")] {
                prop_assert!(normalize(&bad).is_err());
            }
        }
    }
}
