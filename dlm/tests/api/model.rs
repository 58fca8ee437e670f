//! Model-based tests: the table against a slow reference model, over random histories.
//!
//! Invariant: after every event the table and the model have emitted the same completions and hold the same locks, and the
//! general lock manager invariants hold.

mod history;
mod invariants;
mod spec;

use history::{HistoryRunner, Step, step};
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, ..ProptestConfig::default() })]

    #[test]
    fn the_table_does_what_the_model_does(steps in prop::collection::vec(step(), 1..60)) {
        HistoryRunner::new().run(&steps)?;
    }

    /// Few names and no flags that bypass the queue, which gives long queues and many conversions.
    #[test]
    fn crowded_resources_do_what_the_model_does(steps in prop::collection::vec(step(), 40..160)) {
        let steps: Vec<Step> = steps.into_iter().map(Step::crowded).collect();
        HistoryRunner::new().run(&steps)?;
    }
}
