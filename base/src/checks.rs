//! Assertions for development builds, in crates that are built without debug assertions.
//!
//! Debug assertions also put checks into all generic code of the standard library. In a crate without unsafe code those
//! can find nothing, and cost time to build and to run.

/// True in a development build, where this crate has debug assertions.
pub const ENABLED: bool = cfg!(debug_assertions);

/// As `debug_assert!`, but follows the setting of `base`, and not that of the calling crate.
#[doc(hidden)]
#[macro_export]
macro_rules! dev_assert {
    ($($argument:tt)*) => {
        if $crate::checks::ENABLED {
            assert!($($argument)*);
        }
    };
}

#[cfg(test)]
mod tests {
    #[test]
    #[should_panic(expected = "it is checked")]
    fn the_tests_run_with_the_assertions() {
        dev_assert!(std::hint::black_box(false), "it is checked");
    }
}
