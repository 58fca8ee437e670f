//! The entry point of the WIKI fuzzer in fuzz/: all that is done with a request before it reaches the queue.

use super::{RecordFilter, Session, field, listing, table_of};
use crate::job::{Job, JobNumber, ResourceChunk};
use crate::wiki::frame;
use admin::wire::View;

/// Takes `input` for a frame, and for the payload of one.
pub fn run(input: &[u8], view: &View) {
    let (view, mut session) = (&table_of(view.clone()), Session::default());
    let framed = frame::encode(&String::from_utf8_lossy(input), Some(42), 1);
    let requests =
        [frame::read(input, None), frame::read(input, Some(42)), frame::read(framed.as_bytes(), Some(42))];
    for request in requests.into_iter().flatten() {
        let argument = field(&request, "ARG").unwrap_or_default();
        let _ = argument.parse::<JobNumber>();
        if let Some(filter) = RecordFilter::parse(argument) {
            listing(session.nodes(&filter, &[], view, 1));
        }
        let job = Job {
            chunks: vec![ResourceChunk { count: 2, cores: 2, ranks: 1, node: None }],
            ..Job::default()
        };
        if let Ok(start) = field(&request, "TASKLIST")
            .and_then(|tasks| Ok(session.start(&job, tasks, &Default::default(), view)?))
        {
            let sums = start
                .slots
                .iter()
                .fold((0, 0), |(cores, ranks), slot| (cores + slot.cores, ranks + slot.ranks));
            assert_eq!(sums, (job.cores(), job.ranks()));
        }
    }
}
