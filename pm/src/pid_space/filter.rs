//! The node view's seccomp filter, which traps system calls that may target a process on another node, and the
//! two that sync whole filesystems.
//!
//! This module only builds the BPF program; `sys::seccomp` installs it. All other calls are allowed by number alone, which the
//! kernel caches in a bitmap.
//!
//! The program is generated from the table `CALLS`, which pairs each system call with a trap condition.
//!
//! ```text
//!  architecture? number? --> condition of that call --> the id --> NOTIFY or ALLOW
//!
//!  id:  0 ........ size ........ home.start .... home.end ........ 4,194,304 ...
//!       |  native  |   trapped   |    native     |     trapped     |  native: the kernel returns ESRCH
//! ```
//!
//! Calls of another architecture (i386, x32) are never trapped, and see only the local node.

use crate::system_v;
use crate::wire::call::{IOPRIO_WHO_USER, PRIO_USER};
use base::regions::PID_LIMIT;
use base::{NodeId, PidRegions};

pub use crate::sys::native::{NATIVE, NATIVE_ARGUMENT};
pub use crate::sys::seccomp::Instruction;

#[doc(hidden)]
pub use crate::compat::filter::*;

const LOAD: u16 = 0x20; // BPF_LD | BPF_W | BPF_ABS
const JUMP_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
const JUMP_GREATER_EQUAL: u16 = 0x35; // BPF_JMP | BPF_JGE | BPF_K
const JUMP_SET: u16 = 0x45; // BPF_JMP | BPF_JSET | BPF_K
const RETURN: u16 = 0x06; // BPF_RET | BPF_K

const ALLOW: u32 = 0x7fff_0000;
const NOTIFY: u32 = 0x7fc0_0000;
const INVALID: u32 = 0x0005_0000 | libc::EINVAL as u32;

// struct seccomp_data: nr, arch, instruction pointer, six arguments of 64 bits.
const NR: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT_HIGH: u32 = argument(0) ^ 4;

/// The offset of an argument's low half; the kernel takes ids as an int.
const fn argument(n: u32) -> u32 {
    16 + 8 * n + if cfg!(target_endian = "big") { 4 } else { 0 }
}

#[cfg(target_arch = "x86_64")]
const NATIVE_ARCH: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const NATIVE_ARCH: u32 = 0xc000_00b7;
/// On x86_64 numbers from here on belong to x32; no other call is numbered so high.
const X32_BIT: u32 = 0x4000_0000;

/// What decides whether a call is trapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrapCondition {
    /// As for kill(2): the target is a remote pid, a group or all processes. The last two may have members on any node.
    Kill,
    /// This argument is a pid in another node's range. Negative values never are.
    Foreign(u32),
    /// Either of the first two arguments is a remote id. A local pid that runs elsewhere has threads with remote ids.
    EitherForeign,
    /// The first argument is a ptrace attach request, and the second matches `Anybody`.
    Attach,
    /// The first argument is a descriptor. killall(1) signals through an open `/proc/PID`, which in the node view is not a procfs
    /// directory.
    Descriptor,
    /// This argument is any pid but 0, the caller. A local pid may be a shadow's, and only the daemon knows which are.
    Anybody(u32),
    /// As `Anybody(0)`, but as `Foreign(0)` for a mask shorter than a `cpu_set_t`. glibc probes the mask size that way, with its
    /// own thread id, at the start of every Rust program and in pthread_getattr_np(3), and so does OpenMP. No program may need a
    /// daemon to start.
    Processors,
    /// For the priority calls: as `Anybody(1)` if the first argument selects a process. The field is the selector for a user, and one less selects a
    /// group; both may have processes on any node, and id 0 is the caller's own.
    AnybodyOrUser(i32),
}

impl TrapCondition {
    /// The simpler condition to whose BPF block this condition's block may jump.
    fn rest(self) -> Option<TrapCondition> {
        match self {
            TrapCondition::EitherForeign => Some(TrapCondition::Foreign(1)),
            TrapCondition::Processors => Some(TrapCondition::Anybody(0)),
            TrapCondition::Attach | TrapCondition::AnybodyOrUser(_) => Some(TrapCondition::Anybody(1)),
            TrapCondition::Kill
            | TrapCondition::Foreign(_)
            | TrapCondition::Descriptor
            | TrapCondition::Anybody(_) => None,
        }
    }
}

/// A system call number and its trap condition.
pub type TrapRule = (libc::c_long, TrapCondition);

/// Every system call on processes that the filter examines.
pub const CALLS: [TrapRule; 30] = [
    (libc::SYS_kill, TrapCondition::Kill),
    (libc::SYS_tkill, TrapCondition::Foreign(0)),
    (libc::SYS_tgkill, TrapCondition::EitherForeign),
    (libc::SYS_rt_sigqueueinfo, TrapCondition::Foreign(0)),
    (libc::SYS_rt_tgsigqueueinfo, TrapCondition::EitherForeign),
    (libc::SYS_getpgid, TrapCondition::Anybody(0)),
    (libc::SYS_getsid, TrapCondition::Anybody(0)),
    (libc::SYS_pidfd_open, TrapCondition::Foreign(0)),
    (libc::SYS_pidfd_send_signal, TrapCondition::Descriptor),
    (libc::SYS_process_vm_readv, TrapCondition::Foreign(0)),
    (libc::SYS_process_vm_writev, TrapCondition::Foreign(0)),
    (libc::SYS_migrate_pages, TrapCondition::Foreign(0)),
    (libc::SYS_move_pages, TrapCondition::Foreign(0)),
    (libc::SYS_perf_event_open, TrapCondition::Foreign(1)),
    (libc::SYS_kcmp, TrapCondition::EitherForeign),
    (libc::SYS_ptrace, TrapCondition::Attach),
    (libc::SYS_sched_getaffinity, TrapCondition::Processors),
    (libc::SYS_sched_setaffinity, TrapCondition::Anybody(0)),
    (libc::SYS_sched_getscheduler, TrapCondition::Anybody(0)),
    (libc::SYS_sched_setscheduler, TrapCondition::Anybody(0)),
    (libc::SYS_sched_getparam, TrapCondition::Anybody(0)),
    (libc::SYS_sched_setparam, TrapCondition::Anybody(0)),
    (libc::SYS_sched_getattr, TrapCondition::Anybody(0)),
    (libc::SYS_sched_setattr, TrapCondition::Anybody(0)),
    (libc::SYS_sched_rr_get_interval, TrapCondition::Anybody(0)),
    (libc::SYS_prlimit64, TrapCondition::Anybody(0)),
    (libc::SYS_getpriority, TrapCondition::AnybodyOrUser(PRIO_USER)),
    (libc::SYS_setpriority, TrapCondition::AnybodyOrUser(PRIO_USER)),
    (libc::SYS_ioprio_get, TrapCondition::AnybodyOrUser(IOPRIO_WHO_USER)),
    (libc::SYS_ioprio_set, TrapCondition::AnybodyOrUser(IOPRIO_WHO_USER)),
];

/// These calls are always trapped, because the kernel does not pass them to FUSE.
const SYNCS: [libc::c_long; 2] = [libc::SYS_sync, libc::SYS_syncfs];

/// Whether this is the number of sync(2) or syncfs(2).
#[doc(hidden)]
pub fn is_sync(number: u32) -> bool {
    SYNCS.contains(&number.into())
}

/// The size of a `cpu_set_t`: 1,024 processors.
const CPU_SET_BYTES: u32 = 128;
/// The requests of ptrace(2) that name a process which the caller does not trace yet.
const TRACING: [u32; 2] = [libc::PTRACE_ATTACH, libc::PTRACE_SEIZE];

const FOREIGN_ID_STEPS: u8 = 5;
const SEGMENT_ID_STEPS: u8 = 2;
const COMPAT_STEPS: u8 = 9 + SEGMENT_ID_STEPS;

/// Where a jump goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JumpTarget {
    Next,
    Allow,
    Notify,
    /// The block that tests this condition.
    Test(TrapCondition),
    /// Past this many instructions.
    Skip(u8),
}

/// A program whose jumps are not resolved yet; they all go forward.
#[derive(Debug, Default)]
struct ProgramBuilder {
    steps: Vec<(Instruction, JumpTarget, JumpTarget)>,
    blocks: Vec<(TrapCondition, usize)>,
}

impl ProgramBuilder {
    fn plain(&mut self, code: u16, operand: u32) {
        self.steps.push((
            Instruction { code, when_true: 0, when_false: 0, operand },
            JumpTarget::Next,
            JumpTarget::Next,
        ));
    }

    fn jump(&mut self, code: u16, operand: u32, when_true: JumpTarget, when_false: JumpTarget) {
        self.steps.push((Instruction { code, when_true: 0, when_false: 0, operand }, when_true, when_false));
    }

    /// Emits the block that tests a condition.
    fn emit_condition(&mut self, request: TrapCondition, regions: PidRegions, node: NodeId) {
        self.blocks.push((request, self.steps.len()));
        match request {
            TrapCondition::Kill => {
                self.plain(LOAD, argument(0));
                self.jump(JUMP_EQUAL, 0, JumpTarget::Notify, JumpTarget::Next);
                // A negative number is a group, or all processes.
                self.jump(
                    JUMP_GREATER_EQUAL,
                    PID_LIMIT.wrapping_neg() + 1,
                    JumpTarget::Notify,
                    JumpTarget::Next,
                );
                self.foreign(regions, node, JumpTarget::Allow);
            }
            TrapCondition::Foreign(n) => {
                self.plain(LOAD, argument(n));
                self.foreign(regions, node, JumpTarget::Allow);
            }
            TrapCondition::EitherForeign => {
                self.plain(LOAD, argument(0));
                self.foreign(regions, node, JumpTarget::Test(TrapCondition::Foreign(1)));
            }
            TrapCondition::Attach => {
                self.plain(LOAD, argument(0));
                self.jump(
                    JUMP_EQUAL,
                    TRACING[0],
                    JumpTarget::Test(TrapCondition::Anybody(1)),
                    JumpTarget::Next,
                );
                self.jump(
                    JUMP_EQUAL,
                    TRACING[1],
                    JumpTarget::Test(TrapCondition::Anybody(1)),
                    JumpTarget::Allow,
                );
            }
            TrapCondition::Descriptor => {
                self.plain(LOAD, argument(0));
                self.jump(JUMP_GREATER_EQUAL, 1 << 31, JumpTarget::Allow, JumpTarget::Notify);
            }
            TrapCondition::Anybody(n) => {
                self.plain(LOAD, argument(n));
                self.jump(JUMP_EQUAL, 0, JumpTarget::Allow, JumpTarget::Next);
                self.jump(JUMP_GREATER_EQUAL, PID_LIMIT, JumpTarget::Allow, JumpTarget::Notify);
            }
            TrapCondition::Processors => {
                self.plain(LOAD, argument(1));
                let others = JumpTarget::Test(TrapCondition::Foreign(0));
                self.jump(
                    JUMP_GREATER_EQUAL,
                    CPU_SET_BYTES,
                    JumpTarget::Test(TrapCondition::Anybody(0)),
                    others,
                );
            }
            TrapCondition::AnybodyOrUser(user) => {
                self.plain(LOAD, argument(0));
                let user = user.cast_unsigned();
                self.jump(JUMP_EQUAL, user, JumpTarget::Notify, JumpTarget::Next);
                self.jump(
                    JUMP_EQUAL,
                    user - 1,
                    JumpTarget::Next,
                    JumpTarget::Test(TrapCondition::Anybody(1)),
                );
                self.plain(LOAD, argument(1));
                self.jump(JUMP_GREATER_EQUAL, PID_LIMIT, JumpTarget::Allow, JumpTarget::Notify);
            }
        }
    }

    /// Emits a jump to `Notify` if the loaded pid is another node's, else to `otherwise`.
    fn foreign(&mut self, regions: PidRegions, node: NodeId, otherwise: JumpTarget) {
        let home = regions.home(node);
        self.jump(JUMP_GREATER_EQUAL, PID_LIMIT, otherwise, JumpTarget::Next);
        self.jump(JUMP_GREATER_EQUAL, home.end, JumpTarget::Notify, JumpTarget::Next);
        self.jump(JUMP_GREATER_EQUAL, home.start, otherwise, JumpTarget::Next);
        self.jump(JUMP_GREATER_EQUAL, regions.node_local().end, JumpTarget::Notify, otherwise);
    }

    /// Emits a short cut for the use of this node's own queues and semaphores, which is so quick that each instruction shows.
    /// It needs no test of the architecture, because the others' calls with these numbers are allowed too.
    fn emit_own_objects(&mut self, node: NodeId) {
        use JumpTarget::{Next, Skip};
        let first = system_v::first_id(node).unwrap_or(0);
        self.plain(LOAD, NR);
        self.skip_unless_use(4);
        self.plain(LOAD, argument(0));
        self.jump(JUMP_GREATER_EQUAL, first + (1 << system_v::NODE_SHIFT), Skip(2), Next);
        self.jump(JUMP_GREATER_EQUAL, first, Next, Skip(1));
        self.plain(RETURN, ALLOW);
    }

    /// Emits a jump over the next `steps` instructions, unless the loaded number is one of `system_v::USES`.
    fn skip_unless_use(&mut self, steps: u8) {
        use JumpTarget::Skip;
        for (number, further) in system_v::USES.into_iter().zip((0..system_v::USES.len() as u8).rev()) {
            self.jump(JUMP_EQUAL, number as u32, Skip(further), Skip(if further == 0 { steps } else { 0 }));
        }
    }

    /// Emits the verdicts on System V calls. Any other call goes on with its number still loaded.
    fn emit_system_v(&mut self, node: NodeId) {
        use JumpTarget::{Next, Notify, Skip};
        self.skip_unless_use(FOREIGN_ID_STEPS);
        self.foreign_id(node);
        for (number, command, first) in system_v::CONTROLS {
            self.jump(JUMP_EQUAL, number as u32, Next, Skip(3 + FOREIGN_ID_STEPS));
            self.plain(LOAD, argument(command));
            self.jump(JUMP_GREATER_EQUAL, first + 3, Skip(1), Next);
            self.jump(JUMP_GREATER_EQUAL, first, Notify, Next);
            self.foreign_id(node);
        }
        for number in system_v::GETS {
            self.jump(JUMP_EQUAL, number as u32, Notify, Next);
        }
        const SHM_STAT: u32 = 13;
        self.jump(JUMP_EQUAL, libc::SYS_shmat as u32, Skip(4), Next);
        self.jump(JUMP_EQUAL, libc::SYS_shmctl as u32, Next, Skip(4 + SEGMENT_ID_STEPS));
        self.plain(LOAD, argument(1));
        self.jump(JUMP_GREATER_EQUAL, SHM_STAT + 3, Skip(1), Next);
        self.jump(JUMP_GREATER_EQUAL, SHM_STAT, Notify, Next);
        self.plain(LOAD, argument(0));
        self.segment_id(Notify);
    }

    /// Emits the verdict on `shmdt`.
    fn emit_detach(&mut self) {
        use JumpTarget::{Allow, Next, Notify, Skip};
        let high = |address: u64| (address >> 32) as u32;
        self.jump(JUMP_EQUAL, libc::SYS_shmdt as u32, Next, Skip(6));
        self.plain(LOAD, argument(1));
        self.jump(JUMP_EQUAL, system_v::DETACH_MARK, Notify, Next);
        self.plain(LOAD, FIRST_ARGUMENT_HIGH);
        self.jump(JUMP_GREATER_EQUAL, high(system_v::SEGMENT_ADDRESSES.end), Allow, Next);
        self.jump(JUMP_GREATER_EQUAL, high(system_v::SEGMENT_ADDRESSES.start), Notify, Next);
        self.jump(JUMP_GREATER_EQUAL, high(system_v::CHOSEN_ADDRESSES_END), Allow, Notify);
    }

    /// Emits `SEGMENT_ID_STEPS` instructions that allow the call unless the loaded id is a cluster-wide segment's.
    fn segment_id(&mut self, then: JumpTarget) {
        self.jump(JUMP_GREATER_EQUAL, 1 << system_v::NODE_SHIFT, JumpTarget::Next, JumpTarget::Allow);
        self.jump(JUMP_SET, system_v::SEGMENT_MARK.cast_unsigned(), then, JumpTarget::Allow);
    }

    /// Emits `COMPAT_STEPS` instructions that refuse a 32-bit program's `shmat` of a cluster-wide segment, which would get other memory.
    fn emit_compat(&mut self) {
        use JumpTarget::{Allow, Next, Skip};
        const SHMAT: u32 = if cfg!(target_arch = "x86_64") { 397 } else { 305 };
        const IPC: u32 = 117;
        const IPC_SHMAT: u32 = 21;
        self.plain(LOAD, NR);
        self.jump(JUMP_EQUAL, SHMAT, Skip(5), Next);
        self.jump(JUMP_EQUAL, IPC, Next, Allow);
        self.plain(LOAD, argument(0));
        self.jump(JUMP_EQUAL, IPC_SHMAT, Next, Allow);
        self.plain(LOAD, argument(1));
        self.jump(JUMP_EQUAL, 0, Allow, Skip(1));
        self.plain(LOAD, argument(0));
        self.segment_id(Next);
        self.plain(RETURN, INVALID);
    }

    /// Emits `FOREIGN_ID_STEPS` instructions that trap the call if its first argument is another node's System V id.
    fn foreign_id(&mut self, node: NodeId) {
        use JumpTarget::{Allow, Next, Notify};
        let (first, count) = (system_v::first_id(node).unwrap_or(0), 1 << system_v::NODE_SHIFT);
        self.plain(LOAD, argument(0));
        self.jump(JUMP_GREATER_EQUAL, 1 << 31, Allow, Next);
        self.jump(JUMP_GREATER_EQUAL, first + count, Notify, Next);
        self.jump(JUMP_GREATER_EQUAL, first, Allow, Next);
        self.jump(JUMP_GREATER_EQUAL, count, Notify, Allow);
    }

    /// Appends the two verdicts and resolves the jumps.
    fn finish(mut self) -> Vec<Instruction> {
        let notify = self.steps.len();
        self.plain(LOAD, argument(NATIVE_ARGUMENT));
        self.jump(JUMP_EQUAL, NATIVE, JumpTarget::Allow, JumpTarget::Next);
        self.plain(RETURN, NOTIFY);
        let allow = self.steps.len();
        self.plain(RETURN, ALLOW);
        let distance = |from: usize, to: JumpTarget| -> u8 {
            let place = match to {
                JumpTarget::Next => return 0,
                JumpTarget::Skip(count) => return count,
                JumpTarget::Allow => allow,
                JumpTarget::Notify => notify,
                JumpTarget::Test(request) => {
                    self.blocks
                        .iter()
                        .find(|(asked, _)| *asked == request)
                        .expect("every question is asked")
                        .1
                }
            };
            u8::try_from(place - from - 1).expect("the program is short")
        };
        let resolve = |(at, step): (usize, &(Instruction, JumpTarget, JumpTarget))| Instruction {
            when_true: step.0.when_true + distance(at, step.1),
            when_false: step.0.when_false + distance(at, step.2),
            ..step.0
        };
        self.steps.iter().enumerate().map(resolve).collect()
    }
}

/// The program for a node whose home region is that of `node`.
pub fn program(regions: PidRegions, node: NodeId) -> Vec<Instruction> {
    let mut draft = ProgramBuilder::default();
    draft.emit_own_objects(node);
    draft.plain(LOAD, ARCH);
    draft.jump(JUMP_EQUAL, NATIVE_ARCH, JumpTarget::Skip(COMPAT_STEPS), JumpTarget::Next);
    draft.emit_compat();
    draft.plain(LOAD, NR);
    draft.jump(JUMP_GREATER_EQUAL, X32_BIT, JumpTarget::Allow, JumpTarget::Next);
    draft.emit_system_v(node);
    draft.emit_detach();
    let (last, others) = CALLS.split_last().expect("calls are looked at");
    for (nr, request) in others {
        draft.jump(JUMP_EQUAL, *nr as u32, JumpTarget::Test(*request), JumpTarget::Next);
    }
    for nr in SYNCS {
        draft.jump(JUMP_EQUAL, nr as u32, JumpTarget::Notify, JumpTarget::Next);
    }
    draft.jump(JUMP_EQUAL, last.0 as u32, JumpTarget::Test(last.1), JumpTarget::Allow);
    // BPF jumps only forward, so compound conditions come before the simple ones.
    let mut questions = CALLS.map(|(_, request)| request).to_vec();
    questions.extend(CALLS.iter().filter_map(|(_, request)| request.rest()));
    questions.sort_by_key(|request| request.rest().is_none());
    for request in questions {
        if draft.blocks.iter().all(|(asked, _)| *asked != request) {
            draft.emit_condition(request, regions, node);
        }
    }
    draft.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// What the kernel would do: runs the program on one call.
    fn run(program: &[Instruction], arch: u32, nr: u32, args: [u64; 6]) -> u32 {
        let (mut pc, mut a) = (0, 0u32);
        loop {
            let i = program[pc];
            pc += 1;
            let holds = match i.code {
                LOAD => {
                    a = match i.operand {
                        NR => nr,
                        ARCH => arch,
                        FIRST_ARGUMENT_HIGH => (args[0] >> 32) as u32,
                        other => {
                            let n = (0..6).find(|n| argument(*n) == other).expect("an argument is loaded");
                            args[n as usize] as u32
                        }
                    };
                    continue;
                }
                RETURN => return i.operand,
                JUMP_EQUAL => a == i.operand,
                JUMP_GREATER_EQUAL => a >= i.operand,
                JUMP_SET => a & i.operand != 0,
                other => panic!("unknown operation {other:#x}"),
            };
            pc += usize::from(if holds { i.when_true } else { i.when_false });
        }
    }

    const KILL: u32 = libc::SYS_kill as u32;

    fn node_two() -> Vec<Instruction> {
        program(PidRegions::new(16_384).unwrap(), NodeId(2))
    }

    /// True if the call is trapped with `target` in argument `n`, and another node's pid in every other argument.
    fn is_trapped_at(nr: u32, n: u32, target: i32) -> bool {
        let mut args = [60_000; 6];
        args[n as usize] = target as i64 as u64;
        run(&node_two(), NATIVE_ARCH, nr, args) == NOTIFY
    }

    fn is_trapped(nr: u32, target: i32) -> bool {
        is_trapped_at(nr, 0, target)
    }

    #[test]
    fn kill_traps_exactly_foreign_processes_and_all_groups() {
        for local in [1, 300, 16_383, 32_768, 49_151, 4_194_304, i32::MAX, i32::MIN, -4_194_304] {
            assert!(!is_trapped(KILL, local), "{local}");
        }
        for foreign in [16_384, 32_767, 49_152, 4_194_303, 0, -1, -2, -32_768, -16_384, -4_194_303] {
            assert!(is_trapped(KILL, foreign), "{foreign}");
        }
    }

    #[test]
    fn the_other_calls_trap_foreign_processes_only() {
        for (nr, request) in CALLS {
            let TrapCondition::Foreign(n) = request else { continue };
            let trapped = |target| is_trapped_at(nr as u32, n, target);
            assert!(trapped(16_384) && trapped(60_000), "{nr}");
            assert!(!trapped(33_000) && !trapped(-16_384) && !trapped(5), "{nr}");
        }
    }

    /// True if the filter traps this system call of the native architecture.
    fn verdict(nr: libc::c_long, args: &[i64]) -> bool {
        let mut all = [0; 6];
        all.iter_mut().zip(args).for_each(|(place, arg)| *place = *arg as u64);
        run(&node_two(), NATIVE_ARCH, nr as u32, all) == NOTIFY
    }

    #[test]
    fn a_call_about_two_processes_is_trapped_for_either() {
        for (args, trapped) in
            [([33_000, 33_001], false), ([16_400, 33_000], true), ([33_000, 16_400], true), ([5, -1], false)]
        {
            assert_eq!(verdict(libc::SYS_kcmp, &args), trapped, "{args:?}");
        }
    }

    #[test]
    fn only_those_who_begin_to_trace_name_a_process() {
        let requests = [libc::PTRACE_ATTACH as i64, libc::PTRACE_SEIZE as i64, libc::PTRACE_CONT as i64];
        for (request, trapped) in requests.into_iter().zip([true, true, false]) {
            // A pid of this node is trapped too, because it may be a shadow's.
            for target in [16_400, 33_000] {
                assert_eq!(verdict(libc::SYS_ptrace, &[request, target]), trapped, "{request} {target}");
            }
        }
    }

    #[test]
    fn attributes_of_anybody_but_oneself_are_asked_for() {
        for (id, trapped) in
            [(0, false), (1, true), (33_000, true), (16_400, true), (-1, false), (1 << 22, false)]
        {
            assert_eq!(verdict(libc::SYS_prlimit64, &[id, 7]), trapped, "{id}");
            for which in 0..3 {
                let asked = trapped || which == 1 && id == 0 || which == i64::from(PRIO_USER);
                assert_eq!(verdict(libc::SYS_getpriority, &[which, id]), asked, "{which} {id}");
            }
            for which in 1..4 {
                let asked = trapped || which == 2 && id == 0 || which == i64::from(IOPRIO_WHO_USER);
                assert_eq!(verdict(libc::SYS_ioprio_set, &[which, id, 0]), asked, "{which} {id}");
            }
        }
    }

    #[test]
    fn glibc_asks_for_its_own_processors_without_a_daemon() {
        for (id, length, trapped) in [
            (33_000, 32, false),
            (33_000, 64, false),
            (33_000, 8, false),
            (33_000, 128, true),
            (16_400, 32, true),
            (0, 128, false),
        ] {
            assert_eq!(verdict(libc::SYS_sched_getaffinity, &[id, length]), trapped, "{id} {length}");
        }
    }

    #[test]
    fn what_is_marked_as_native_passes() {
        let native = i64::from(NATIVE);
        assert!(
            verdict(libc::SYS_getpgid, &[16_400]) && verdict(libc::SYS_getpgid, &[16_400, 0, 0, 0, 0, 1])
        );
        for (nr, _) in CALLS {
            assert!(!verdict(nr, &[16_400, 16_400, 0, 0, 0, native]), "{nr}");
        }
    }

    #[test]
    fn system_v_calls_are_trapped_to_create_to_list_and_for_foreign_ids() {
        for (id, trapped) in [(5, false), (1 << 23, true), (2 << 23, false), (3 << 23, true), (-1, false)] {
            for number in system_v::USES.into_iter().chain([libc::SYS_msgctl, libc::SYS_semctl]) {
                assert_eq!(verdict(number, &[id]), trapped, "{number} {id}");
            }
        }
        for command in 0..24 {
            assert_eq!(verdict(libc::SYS_msgctl, &[0, command]), (11..=13).contains(&command));
            assert_eq!(verdict(libc::SYS_semctl, &[0, 0, command]), (18..=20).contains(&command));
        }
        assert!(verdict(libc::SYS_msgget, &[]) && verdict(libc::SYS_semget, &[]));
    }

    #[test]
    fn only_cluster_wide_segments_are_trapped_or_refused() {
        for (high, trapped) in [(0, true), (0x1500, false), (0x6800, true), (0x7f00, false)] {
            assert_eq!(verdict(libc::SYS_shmdt, &[high << 32]), trapped);
            assert!(verdict(libc::SYS_shmdt, &[high << 32, system_v::DETACH_MARK.into()]));
        }
        for (id, is_shared) in [(5, false), (1 << 14, false), (3 << 23, false), (2 << 23 | 1 << 14, true)] {
            assert_eq!(
                [libc::SYS_shmat, libc::SYS_shmctl].map(|number| verdict(number, &[id])),
                [is_shared; 2]
            );
            let compat = run(&node_two(), 0x4000_0003, 117, [21, id as u64, 0, 0, 0, 0]);
            assert_eq!(compat, if is_shared { INVALID } else { ALLOW });
        }
        assert_eq!(
            Vec::from_iter((0..24).filter(|command| verdict(libc::SYS_shmctl, &[0, *command]))),
            [13, 14, 15]
        );
    }

    #[test]
    fn syncs_of_whole_filesystems_are_trapped() {
        assert!(verdict(libc::SYS_sync, &[]) && verdict(libc::SYS_syncfs, &[3]));
        assert!(!verdict(libc::SYS_fsync, &[3]));
    }

    #[test]
    fn a_call_is_in_the_table_once() {
        let numbers: std::collections::BTreeSet<i64> = CALLS.iter().map(|(nr, _)| *nr).collect();
        assert_eq!(numbers.len(), CALLS.len());
    }

    #[test]
    fn foreign_architectures_and_x32_are_left_alone() {
        assert_eq!(run(&node_two(), 0x4000_0003, 37, [16_384; 6]), ALLOW);
        assert_eq!(run(&node_two(), NATIVE_ARCH, KILL | X32_BIT, [16_384; 6]), ALLOW);
    }

    proptest! {
        #[test]
        fn a_process_is_local_or_trapped_by_its_number_and_a_group_always(pid in 1i32..5_000_000, node in 1u32..256) {
            let regions = PidRegions::new(16_384).unwrap();
            let program = program(regions, NodeId(node));
            let origin = regions.origin(base::Pid(pid as u32));
            let foreign = origin.is_some_and(|origin| origin != NodeId(node)) && (pid as u32) < PID_LIMIT;
            for (target, trapped) in [(pid, foreign), (-pid, (pid as u32) < PID_LIMIT)] {
                let verdict = run(&program, NATIVE_ARCH, KILL, [target as i64 as u64; 6]);
                prop_assert_eq!(verdict == NOTIFY, trapped);
            }
        }

        #[test]
        fn every_other_call_is_allowed(nr in 0u32..1_000, arg: u64) {
            prop_assume!(!system_v::is_call(nr) && !is_sync(nr) && CALLS.iter().all(|(looked_at, _)| *looked_at != i64::from(nr)));
            prop_assert_eq!(run(&node_two(), NATIVE_ARCH, nr, [arg; 6]), ALLOW);
        }
    }
}
