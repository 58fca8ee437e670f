//! The programs that are measured, as groups of shell scripts. The steps of a group run in order, in one directory.

use super::Filesystem;
use Node::{Reader, Writer};
use ssi_benches::PerformanceGoal;

/// The node that creates a group's files, or the one that uses them.
#[derive(Clone, Copy)]
pub enum Node {
    Writer,
    Reader,
}

pub struct Group {
    pub name: &'static str,
    /// Creates the group's inputs in `$IN`, a local directory.
    pub inputs: &'static str,
    pub steps: &'static [Step],
}

impl Group {
    /// GlusterFS is slow, so it runs only as far as the last step that has it as its peer.
    pub(super) fn steps_on(&self, filesystem: Filesystem) -> &[Step] {
        let is_needed = |step: &Step| filesystem != Filesystem::GlusterFs || step.peer == filesystem;
        &self.steps[..self.steps.iter().rposition(is_needed).map_or(0, |last| last + 1)]
    }
}

pub struct Step {
    /// The name of the result; `None` for a step that only prepares or checks.
    pub name: Option<&'static str>,
    pub node: Node,
    pub script: &'static str,
    /// Whether the stores' pages are dropped first.
    pub is_cold: bool,
    /// A script that runs meanwhile. It prints a line when it is ready, and its input ends when the step has ended.
    pub companion: Option<(Node, &'static str)>,
    pub(super) peer: Filesystem,
    pub target: PerformanceGoal,
}

const fn untimed(node: Node, script: &'static str) -> Step {
    let (peer, target) = (Filesystem::MooseFs, PerformanceGoal::None);
    Step { name: None, node, script, is_cold: false, companion: None, peer, target }
}

const fn timed(name: &'static str, node: Node, script: &'static str) -> Step {
    Step { name: Some(name), ..untimed(node, script) }
}

/// The first use of files that the other node has written.
const fn cold(name: &'static str, script: &'static str) -> Step {
    Step { is_cold: true, ..timed(name, Reader, script) }
}

impl Step {
    const fn at_most(self, ratio: f64) -> Step {
        Step { target: PerformanceGoal::AtMost(ratio), ..self }
    }

    const fn beside(self, node: Node, script: &'static str) -> Step {
        Step { companion: Some((node, script)), ..self }
    }
}

const DD_SMALL: &str = "dd if=small of=/dev/null bs=4k status=noxfer 2>&1";
const DD: &str = "dd if=for-dd of=/dev/null bs=4k status=noxfer 2>&1";
const AWK: &str = "mawk -F, '{ sum += $2 } END { print NR, sum }' for-awk";
const SCAN: &str = "sqlite3 db 'select count(*), sum(value), sum(length(note)) from samples'";
const FOLLOW: &str = "exec 3<followed; echo ready; head -n 20000 <(timeout 300 tail -n +1 -f <&3) | cksum";
const GIT_STATUS: &str = "git -C clone status --porcelain --branch";
const IMPORT: &str =
    "venv/bin/python -c 'import pip._internal.commands.install as module; print(module.__name__)'";

pub const GROUPS: [Group; 11] = [
    Group {
        name: "programs.text",
        inputs: "py make_table large.csv 64; py make_table small.csv 15",
        steps: &[
            untimed(Writer, "cp $IN/small.csv small"),
            cold("dd4k_15m.first", DD_SMALL),
            timed("dd4k_15m.second", Reader, DD_SMALL),
            timed("cp", Writer, "cp $IN/large.csv for-dd"),
            cold("dd4k.first", DD).at_most(1.0),
            timed("dd4k.second", Reader, DD).at_most(1.2),
            untimed(Writer, "for copy in sum wc awk python; do cp $IN/large.csv for-$copy; done"),
            cold("sha256sum.first", "sha256sum for-sum"),
            timed("sha256sum.second", Reader, "sha256sum for-sum"),
            cold("wc.first", "wc -l for-wc").at_most(1.0),
            timed("wc.second", Reader, "wc -l for-wc").at_most(1.2),
            cold("mawk.first", AWK).at_most(1.0),
            timed("mawk.second", Reader, AWK).at_most(1.2),
            cold("python.first", "py read_lines for-python").at_most(1.0),
            timed("python.second", Reader, "py read_lines for-python").at_most(1.2),
        ],
    },
    Group {
        name: "programs.table",
        inputs: "py make_table table.csv 20",
        steps: &[
            untimed(Writer, "cp $IN/table.csv for-csv; cp $IN/table.csv table"),
            cold("csv", "py parse_csv for-csv"),
            cold("gzip", "gzip -1 table"),
            Step { node: Writer, ..cold("zcat", "zcat table.gz | cmp - $IN/table.csv") },
        ],
    },
    Group {
        name: "programs.log",
        inputs: "",
        steps: &[
            timed("alone", Writer, "py write_log alone"),
            untimed(Reader, "cksum alone"),
            untimed(Writer, "touch followed"),
            timed("followed", Writer, "py write_log followed").beside(Reader, FOLLOW).at_most(1.0),
        ],
    },
    Group {
        name: "programs.numpy",
        inputs: "",
        steps: &[
            timed("save", Writer, "py save_array loaded.npy"),
            cold("load.first", "py load_array loaded.npy"),
            timed("load.second", Reader, "py load_array loaded.npy").at_most(1.2),
            untimed(Writer, "py save_array mapped.npy"),
            cold("mapped_rows.first", "py sample_rows mapped.npy"),
            timed("mapped_rows.second", Reader, "py sample_rows mapped.npy"),
            timed("checkpoint", Writer, "py save_checkpoints model.npz"),
            cold("restore", "py restore_checkpoint model.npz"),
        ],
    },
    Group {
        name: "programs.dataset",
        inputs: "py make_images images; tar cf images.tar --sort=name images; rm -r images",
        steps: &[
            timed("untar", Writer, "tar xf $IN/images.tar").at_most(0.9),
            cold("loader.first", "py load_images images 1"),
            timed("loader.second", Reader, "py load_images images 2"),
            untimed(Reader, "find images -type f -printf '%p %s %Ts\\n' | sort | cksum"),
            timed("rm", Reader, "rm -rf images"),
        ],
    },
    Group {
        name: "programs.git",
        inputs: "py make_tree repository; cd repository; git init -q -b main; git add .
                 git -c user.name=bench -c user.email=bench@localhost commit -q -m sources; git gc -q",
        steps: &[
            timed("clone", Writer, "git clone -q file://$IN/repository clone"),
            cold("status.first", GIT_STATUS),
            timed("status.second", Reader, GIT_STATUS),
        ],
    },
    Group {
        name: "programs.venv",
        inputs: "",
        steps: &[
            // This installs pip from the wheel that comes with Python.
            timed("create", Writer, "/usr/bin/python3 -m venv venv"),
            cold("import", IMPORT),
        ],
    },
    Group {
        name: "programs.tree",
        inputs: "py make_tree tree",
        steps: &[
            timed("cp", Writer, "cp -rp $IN/tree removed"),
            cold("rm", "rm -rf removed").at_most(1.0),
            untimed(Writer, "ls; cp -rp $IN/tree searched"),
            cold("find", "find searched -type f -printf '%p %s %Ts\\n' | sort | cksum"),
            cold("grep", "grep -rc 77 searched | sort | cksum"),
        ],
    },
    Group {
        name: "programs.walk",
        inputs: "py make_tree walked",
        steps: &[
            untimed(Writer, "cp -rp $IN/walked found; sleep 2"),
            timed("find", Reader, "find found -type f -printf '%p %s %Ts\\n' | sort | cksum").at_most(1.3),
            untimed(Writer, "cp -rp $IN/walked counted; sleep 2"),
            timed("du", Reader, "du counted | wc -l").at_most(1.3),
            untimed(Writer, "cp -rp $IN/walked synced; sleep 2"),
            timed("rsync", Reader, "rsync -rti --omit-dir-times $IN/walked/ synced").at_most(1.3),
        ],
    },
    Group {
        name: "programs.sqlite",
        inputs: "py make_sql",
        steps: &[
            timed("load", Writer, "sqlite3 -bail db <$IN/load.sql"),
            // MooseFS's fsync does not flush the disk.
            Step {
                peer: Filesystem::GlusterFs,
                ..timed("commits", Writer, "sqlite3 -bail db <$IN/commits.sql").at_most(1.0)
            },
            cold("scan.first", SCAN).at_most(1.2),
            timed("scan.second", Reader, SCAN).at_most(1.2),
            timed("lookups", Reader, "sqlite3 -bail db <$IN/lookups.sql | cksum").at_most(1.0),
        ],
    },
    Group {
        name: "programs.stat",
        inputs: "",
        steps: &[
            untimed(Writer, "mkdir idle busy; touch {idle,busy}/{0..199}"),
            timed("idle", Reader, "py median_stat idle"),
            timed("beside_writers", Reader, "py median_stat busy")
                .beside(Reader, "py keep_writing")
                .at_most(2.0),
        ],
    },
];
