use super::claim::Claim;
use super::format::{Field, Format};
use super::step::{Amount, Demand, Free};
use super::*;
use crate::{NodeAllocation, Submission, clock};
use admin::wire::{Node, View};
use base::NodeId;
use launcher::hosts::Resolver;
use proptest::prelude::*;
use std::os::fd::AsRawFd;

/// Three nodes with four CPUs, 8 GiB and two GPUs each.
fn view() -> View {
    let node = |id| {
        let mut node = Node {
            id,
            name: format!("n{id}"),
            cpus: 4,
            memory_bytes: 8 << 30,
            info: vec![Default::default()],
            ..Node::default()
        };
        (node.info[0].key, node.info[0].value) = ("gpus".into(), "2".into());
        node
    };
    View { nodes: (1..=3).map(node).collect(), ..View::default() }
}

fn options(words: &str) -> Result<Options, Error> {
    let mut options = Options::default();
    for (name, value) in words.split_whitespace().map(|word| word.split_once('=').unwrap_or((word, ""))) {
        options.set("", name, value)?;
    }
    Ok(options)
}

fn submit(words: &str) -> Result<Submission, Error> {
    let from = Submitter {
        view: &view(),
        node: NodeId(1),
        user: "u".into(),
        directory: "/5%j".into(),
        env: Vec::new(),
        login_env: Vec::new(),
        umask: 0,
    };
    options(words)?.submission(Vec::new(), SlurmOptions::default(), &from)
}

/// A step of a job with four CPUs, two GPUs and two tasks on each node.
fn step(words: &str) -> Result<Demand, Error> {
    let slots =
        (1..=3).map(|node| NodeAllocation { node, cores: 4, ranks: 2, gpus: 2, ..NodeAllocation::default() });
    let defaults = options("nodes=3 ntasks=6 ntasks-per-node=2")?;
    Demand::new(&mut options(words)?, &defaults, slots.collect(), &mut Resolver::new(&view(), NodeId(1)))
}

#[test]
fn counts_become_chunks() {
    // Each chunk has its count, tasks, CPUs, MiB and GPUs.
    for (words, scatter, wanted) in [
        ("ntasks=5 cpus-per-task=2 mem-per-cpu=10", false, vec![(5, 1, 2, 20, 0)]),
        ("ntasks=5 mem=1G", true, vec![(1, 4, 4, 1_024, 0), (1, 1, 1, 1_024, 0)]),
        ("nodes=2 ntasks=4", true, vec![(1, 3, 3, 0, 0), (1, 1, 1, 0, 0)]),
        ("nodes=3 ntasks=7", true, vec![(1, 4, 4, 0, 0), (1, 2, 2, 0, 0), (1, 1, 1, 0, 0)]),
        ("nodes=2 ntasks=4 gpus-per-task=1", true, vec![(2, 2, 2, 0, 2)]),
        ("nodes=2 ntasks=4 exclusive", true, vec![(2, 2, 4, 0, 2)]),
        ("nodes=2 ntasks=4 mincpus=2", true, vec![(2, 2, 2, 0, 0)]),
        ("nodes=2-3", true, vec![(2, 1, 1, 0, 0)]),
        ("nodes=3 ntasks=2", true, vec![(2, 1, 1, 0, 0)]),
        ("ntasks=6 ntasks-per-node=2 gres=gpu:1", true, vec![(3, 2, 2, 0, 1)]),
        ("nodes=2 exclusive mem-per-cpu=10", true, vec![(2, 4, 4, 40, 2)]),
        ("gpus=4 ntasks-per-gpu=1 cpus-per-gpu=2 mem-per-gpu=5", true, vec![(2, 2, 4, 10, 2)]),
        ("ntasks=9 overcommit mem=0", true, vec![(1, 9, 1, 8_192, 0)]),
    ] {
        let job = submit(words).unwrap().job;
        let chunks = job.chunks.iter().enumerate().map(|(k, own)| {
            (
                own.count,
                own.ranks,
                own.cores,
                job.chunk_memory.get(k).unwrap_or(&0) >> 20,
                *job.chunk_gpus.get(k).unwrap_or(&0),
            )
        });
        assert_eq!((job.scatter, Vec::from_iter(chunks)), (scatter, wanted), "{words}");
    }
}

#[test]
fn a_job_has_slurms_defaults_and_no_older_node_takes_it() {
    let own = submit("array=1-2 signal=B:USR2@30").unwrap();
    assert_eq!(own.payload.stdout, b"/5%%j/slurm-%A_%a.out");
    assert_eq!((own.required_version(), own.job.rerunnable, own.job.warning), (3, true, None));
}

#[test]
fn what_cannot_be_honoured_is_refused_by_its_name() {
    for words in [
        "reservation=x",
        "exclude=n1",
        "constraint=a|b",
        "gres=mps:1",
        "dependency=aftercorr:1",
        "dependency=afterok:",
        "dependency=after:1+5",
        "signal=KILL",
        "nodelist=far",
        "nodelist=n[1-2] nodes=1",
        "mem=1.5G",
        "time=1:2:3:4",
        "nodes=1 ntasks=3 ntasks-per-node=2",
        "distribution=plane=2",
        "open-mode=x",
        "gpus=1 nodes=2",
        "output=~/log",
        "error=$HOME/log",
    ] {
        let message = submit(words).unwrap_err().to_string();
        assert!(message.starts_with(&format!("--{}", words.split('=').next().unwrap())), "{message}");
    }
}

#[test]
fn a_step_takes_free_cpus_or_waits() {
    for (words, used, wanted) in [
        ("", 0, "112233"),
        ("distribution=cyclic", 0, "123123"),
        ("ntasks-per-node=1", 0, "123"),
        ("nodes=2 relative=1", 0, "2233"),
        ("nodelist=n3 ntasks=3", 0, "333"),
        ("exclude=n2", 0, "1133"),
        ("ntasks=1", 3, "1"),
        ("ntasks=1", 4, "2"),
        ("ntasks=1 gpus=1", 3, "1"),
        ("ntasks=1 gpus=2", 3, "2"),
        ("", 4, ""),
    ] {
        let layout =
            step(words).unwrap().lay_out(&Free { nodes: [(1, Amount { cpus: 4 - used, gpus: 1 })].into() });
        let nodes =
            layout.iter().flat_map(|own| own.tasks.iter().map(|index| own.nodes[*index].node.to_string()));
        assert_eq!(String::from_iter(nodes), wanted, "{words}");
    }
    for words in ["ntasks=13", "nodes=4", "cpus-per-task=3", "gpus-per-task=2", "relative=3"] {
        assert!(step(words).unwrap_err().to_string().contains("more than the job has"), "{words}");
    }
}

#[test]
fn a_step_of_an_exclusive_job_gets_the_gpus_that_were_requested() {
    for (of_job, of_step, wanted) in [
        ("", "", [4, 4]),
        ("gpus=4", "", [3, 1]),
        ("gpus=6", "", [4, 2]),
        ("gres=gpu:1", "", [1, 1]),
        ("gres=gpu:1", "ntasks=6 gres=gpu:2", [2, 2]),
    ] {
        let slots =
            [1, 2].map(|node| NodeAllocation { node, cores: 4, gpus: 4, ..NodeAllocation::default() });
        let (mut own, defaults) = (options(of_step).unwrap(), options(of_job).unwrap());
        let demand = Demand::new(&mut own, &defaults, slots.into(), &mut Resolver::new(&view(), NodeId(1)));
        let layout = demand.unwrap().lay_out(&Free::default()).unwrap();
        assert_eq!(Vec::from_iter(layout.nodes.iter().map(|node| node.gpus)), wanted, "{of_job} {of_step}");
    }
}

#[test]
fn a_step_waits_for_the_gpus_that_it_inherits() {
    for (words, waits) in [("", true), ("gres=none", false)] {
        let slot = NodeAllocation { node: 1, cores: 2, gpus: 1, ..NodeAllocation::default() };
        let (mut own, defaults) = (options(words).unwrap(), options("gres=gpu:1").unwrap());
        let demand = Demand::new(&mut own, &defaults, vec![slot], &mut Resolver::new(&view(), NodeId(1)));
        let free = Free { nodes: [(1, Amount { cpus: 1, gpus: 0 })].into() };
        assert_eq!(demand.unwrap().lay_out(&free).is_none(), waits);
    }
}

#[test]
fn simultaneous_steps_claim_each_cpu_and_gpu_once() {
    for (words, wanted) in
        [("ntasks=1", 12), ("ntasks=1 cpus-per-task=3", 3), ("ntasks=1 gpus=1", 6), ("overlap", 16)]
    {
        let file = rustix::fs::memfd_create("claims", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        let (path, demand) = (format!("/proc/self/fd/{}", file.as_raw_fd()), step(words).unwrap());
        let take = || Claim::take(path.as_ref(), &demand).unwrap();
        let claims =
            std::thread::scope(|scope| [(); 16].map(|()| scope.spawn(take)).map(|own| own.join().unwrap()));
        assert_eq!(claims.iter().flatten().count(), wanted, "{words}");
    }
}

const FIELDS: &[Field<String>] = &[Field::new('j', "Name", "NAME", String::clone)];

fn line(format: Result<Format<'_, String>, Error>, text: &str) -> String {
    let mut out = String::new();
    format.unwrap().write_row(&mut out, &text.into());
    out
}

#[test]
fn formats_cut_and_pad() {
    assert_eq!(line(Format::of_letters("<%.4j|%2j|%4j%%%j", FIELDS), "abc"), "< abc|ab|abc %abc\n");
    assert_eq!(line(Format::of_names("name:.4|,NAME:", FIELDS), "abc"), " abc|abc\n");
    assert_eq!(line(Format::of_accounting("na%2,name%-4,name%4", FIELDS), "abc"), "a+ abc   abc \n");
}

#[test]
fn times_count_in_minutes() {
    for (text, minutes) in
        [("5", 5), ("2:01", 3), ("1:2:0", 62), ("1-12", 2_160), ("1-0:30", 1_470), ("0", 0)]
    {
        assert_eq!(values::time_limit(text).unwrap().unwrap_or(0), minutes * 60);
    }
    assert_eq!(values::instant("now+2hours", 5, true).unwrap(), 7_205);
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]
    #[test]
    fn printed_values_are_read_back(seconds in 1..300_000u64, time in 1_000_000..4_000_000_000u64) {
        for text in [values::duration(seconds), values::long_duration(seconds)] {
            prop_assert_eq!(values::time_limit(&text).unwrap(), Some(seconds.next_multiple_of(60)));
        }
        prop_assert_eq!(values::size(&values::size_text(seconds << 20)).unwrap(), seconds << 20);
        let text = clock::format_iso(time);
        prop_assert_eq!(clock::format_iso(values::instant(&text, 0, true).unwrap()), text);
    }

    #[test]
    fn any_value_is_a_job_or_an_error(value in "(gpu|now|afterok|4294967295|[0129:,%@_+TGé-]){0,4}") {
        for option in table::OPTIONS {
            let job = submit(&format!("{}={value}", option.name));
            prop_assert!(job.iter().all(|own| own.job.cores() > 0 && own.job.ranks() > 0));
        }
    }

    #[test]
    fn filling_keeps_the_totals(nodes in 1..4u32, tasks in 3..14u32, gpus in 3..8u32, more in "(mem=0|nodelist=n2)?") {
        let job = submit(&format!("nodes={nodes} ntasks={tasks} gpus={gpus} {more}")).unwrap().job;
        let sets: u32 = job.chunks.iter().map(|chunk| chunk.count).sum();
        prop_assert_eq!((sets, job.ranks(), job.gpus()), (nodes, tasks, gpus));
    }

    #[test]
    fn an_accepted_step_fits_its_idle_job(
        words in "((nodes|ntasks|ntasks-per-node|cpus-per-task|gpus|gpus-per-task|relative)=[1-4] ){0,3}"
    ) {
        if let Ok(demand) = step(&words) {
            let layout = demand.lay_out(&Free::default()).unwrap();
            prop_assert!(options(&words).unwrap().tasks.is_none_or(|tasks| tasks as usize == layout.tasks.len()));
            prop_assert!(layout.nodes.iter().all(|node| (1..=4).contains(&(node.ranks * demand.occupied_by_task()))));
        }
    }

    #[test]
    fn directives_keep_their_words(word in "[a #'\"$=é-]{1,8}", end in "\n|\r\n|\r", mark in "\u{feff}?") {
        let quoted = shlex::try_quote(&word).unwrap();
        let text = format!("{mark}#!/bin/sh\n\n#SBATCH -J {quoted} # it's\ntrue\n#SBATCH -n2\n");
        let script = BatchScript::read("job", text.replace('\n', &end).as_bytes()).unwrap();
        let found = Vec::from_iter(script.directives().map(Result::unwrap));
        prop_assert_eq!((found, script.stray_line), (vec![("job, line 3".into(), vec!["-J".into(), word])], Some(5)));
    }

    #[test]
    fn any_format_prints_one_line_or_is_an_error(text in "(name|%j|[%.:,09é| -]){0,8}") {
        for format in [Format::of_letters, Format::of_names, Format::of_accounting].map(|read| read(&text, FIELDS)) {
            prop_assert!(format.is_err() || line(format, "éé").lines().count() == 1);
        }
    }
}

#[test]
fn only_a_carriage_return_that_may_be_data_gives_a_warning() {
    let warning = |text: &str| BatchScript::read("job", text.as_bytes()).unwrap().line_end_warning();
    assert!(warning("#!/bin/sh\ncat <<E\na,b\r\nE\n").unwrap().starts_with("job, line 3: "));
    for plain in ["#!/bin/sh\ntrue\n", "#!/bin/sh\r\ntrue\r\ntrue\n", "#!/bin/sh\nexit\n\0\r\n"] {
        assert_eq!(warning(plain), None, "{plain:?}");
    }
}
