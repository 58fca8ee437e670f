//! The names of volumes and of their owners.

use std::fmt;
use std::str::FromStr;

const NAME_BYTES_MAX: usize = 64;

/// A volume's name, which is also a file name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(String);

/// The text is not a volume's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use up to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.', starting with a letter or digit")]
pub struct InvalidName;

impl FromStr for Name {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Name, InvalidName> {
        let is_valid = text.len() <= NAME_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_valid { Ok(Name(text.into())) } else { Err(InvalidName) }
    }
}

impl Name {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// What a daemon mounts a volume for, as messages name it: `service db`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner(pub String);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(41), ..ProptestConfig::default() })]

        #[test]
        fn a_name_is_one_visible_file_name(good in "[a-z0-9][a-zA-Z0-9._-]{0,63}", bad in "[/: \n\0é]") {
            prop_assert_eq!(good.parse::<Name>().unwrap().to_string(), good.clone());
            for text in [format!(".{good}"), format!("-{good}"), format!("{good}{bad}"), format!("{good:x<65}"), String::new()] {
                prop_assert_eq!(text.parse::<Name>(), Err(InvalidName));
            }
        }
    }
}
