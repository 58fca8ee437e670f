//! Names every path that release 0.1 (commit ad6680d) exports, apart from daemon plumbing that has been rebuilt.
//! The test binary does not compile if one of them is gone.

#![allow(unused_imports)]

const _: () = {
    use admin::{
        Cause, Change, Client, Cluster, Error, LOCK_SOCKET, Membership, NodeInfo, Place, State, TransId,
        Which, api, default_local_dir, default_state_dir, wire,
    };
};
const _: () = {
    use admin::api::{
        Cause, Change, Cluster, Membership, NodeInfo, State, TransId, Which, changes, state_of,
    };
};
const _: () = {
    use admin::wire::{
        Answer, Ask, COMMAND_BYTES_MAX, Cause, Change, ChangeWanted, DescribeWanted, DrainWanted, Fabric,
        FabricChannel, FabricPeer, FabricRail, FenceResult, FinishedCommand, IdRange, JoinToken, Layout,
        LimitWanted, Load, Node, NodeState, PROCESSES_MAX, PlacementRequest, Process, Processes,
        ProcessesWanted, Property, Rdma, Refused, Rekey, RenameWanted, ReplaceWanted, Request, SERVICE,
        SetStripe, Space, State, TRANSITIONS_MAX, TokenWanted, Transition, TransitionsWanted, UsageWanted,
        UserLimit, UserShare, VERSION, VERSION_OLDEST, View, WAIT_MS_MAX, Why, Wish,
    };
};
const _: () = {
    use base::{
        Epoch, FrameError, FrameReader, Incarnation, JobId, NodeId, ObjectId, Pid, PidBlock, PidRegions,
        Prng, Rope, ServiceHello, Time, codec, encode_frame, ids, limits, prng, push_frame, regions, rope,
        time,
    };
};
const _: () = {
    use base::codec::{FrameError, FrameReader, ServiceHello, encode_frame, push_frame};
};
const _: () = {
    use base::ids::{Epoch, Incarnation, JobId, NodeId, ObjectId, Pid};
};
const _: () = {
    use base::limits::{BULK_BYTES_MAX, FRAME_BYTES_MAX, HEAD_BYTES_MAX, NODES_MAX, TASKS_PER_CLIENT_MAX};
};
const _: () = {
    use base::prng::Prng;
};
const _: () = {
    use base::regions::{PID_BLOCK, PID_BLOCKS, PID_LIMIT, PidBlock, PidRegions};
};
const _: () = {
    use base::rope::{Rope, compact, take_read};
};
const _: () = {
    use base::time::Time;
};
const _: () = {
    use batch::{
        Chunk, Client, Config, Job, Number, Payload, SERVICE, Server, Slot, State, Submission, runner,
        script, wiki,
    };
};
const _: () = {
    use batch::runner::{NAME, main};
};
const _: () = {
    use batch::script::{Error, Script};
};
const _: () = {
    use batch::wiki::Server;
};
const _: () = {
    use dlm::{
        Actor, Ask, Branch, Config, Convert, Copy, Declare, Drop, Effect, Envelope, Error, Event, Flags,
        Gone, Grant, Handle, Key, Lock, LockId, Locking, Lockspace, Message, Mode, ModeSet, NAME_BYTES_MAX,
        Name, Node, Owner, Placed, Policy, Refusal, Report, Request, Scope, Scoped, ScopedCopy, Search, Span,
        State, Status, Table, Transaction, Unlock, VALUE_BYTES, Value, client, deadlock, life, mode, node,
        posix, server, table, wire,
    };
};
const _: () = {
    use dlm::client::{Calls, Connection, Notices, SOCKET_VARIABLE, default_socket, status, wire};
};
const _: () = {
    use dlm::client::status::{
        AGAIN, BUSY, CANCELLED, DEADLOCK, DEMOTED, EXISTS, GONE, HAS_CHILDREN, INVALID, NO_ACCESS, NO_QUORUM,
        NO_ROOM, NO_SPACE, NOT_KEPT, NOT_PERMITTED, NOT_THERE, OK, OTHER_MODE, TIMED_OUT, UNDER_WAY,
        UNLOCKED, UNLOCKING, VALUE_NOT_VALID, of, words,
    };
};
const _: () = {
    use dlm::client::wire::{
        About, Blocking, Call, Completion, Convert, Declare, Lock, Notice, Open, Purge, Release, Reply, Row,
        SERVICE, SPACE_BYTES_MAX, Told, Unlock, VERSION, Wait, What,
    };
};
const _: () = {
    use dlm::deadlock::{Cycle, Sighting, Victim, cycles};
};
const _: () = {
    use dlm::mode::{Mode, ModeSet, ValueMove, value_move};
};
const _: () = {
    use dlm::node::{
        Canary, Config, Effect, Event, Member, MemberState, NOTES_MAX, Node, Note, PARTITIONS, Remaster,
        partition,
    };
};
const _: () = {
    use dlm::posix::{Access, RangeLock, RangeLocks, is_deadlock};
};
const _: () = {
    use dlm::server::{
        Book, GUARDING_SPACE, Keeping, Left, Listing, OPEN_SPACE, Order, Programs, Survey, lockspace, run,
        run_keeping,
    };
};
const _: () = {
    use dlm::table::{DEPTH_MAX, Edge, Held, HeldUp, LockInfo, TOKEN_COUNT_BITS, Table, first_token};
};
const _: () = {
    use dlm::wire::{
        BATCH_BYTES, HEADER_BYTES, Header, QUESTIONS, RECORDS_MAX, common, header, message, messages, put,
        versions,
    };
};
const _: () = {
    use fabric::{
        ChannelStatus, ClusterKey, Config, DevicePort, Endpoint, Error, Io, KeyError, Keys, Limits,
        LinkEvent, LinkStatus, Message, NEWCOMER, ParseDevicePortError, Peer, PeerStatus, Priority, Provider,
        RailState, RdmaSettings, RdmaStatus, Refusal, Refusals, Region, RemoteKey, Reply, Rights, Role,
        Security, Service, ServiceId, Span, Stage, Status, Target, Wait, bystander, frame, provider,
        rdma_devices, reactor, region, service, session, setup, shm, sim, tcp, transfer, verbs,
    };
};
const _: () = {
    use fabric::bystander::{Bystander, Seen, Speaker};
};
const _: () = {
    use fabric::frame::{
        ACCESS_BYTES, Access, CHUNK_BYTES, Flags, HEADER_BYTES, Header, Kind, Verdict, WireError,
    };
};
const _: () = {
    use fabric::provider::{
        Body, DeviceAddress, Frame, Link, LinkError, OneSided, Place, Provider, Sink, Traffic,
    };
};
const _: () = {
    use fabric::reactor::{Buffers, Io, RECEIVE_BYTES, Reactor, Ready, SPARE_BYTES_MIN, Token};
};
const _: () = {
    use fabric::region::{
        ATTACHMENTS_MAX, Attachment, DeviceKey, DeviceUse, GRANTS_MAX, KEY_BYTES, KEY_DEVICES_MAX, KeyError,
        Memory, NotGranted, REGIONS_MAX, RegionId, Regions, Registrations, RemoteKey, Rights, Span,
    };
};
const _: () = {
    use fabric::service::{ADMIN, LOAD, LOCKS, MEMBERSHIP, METADATA, OBJECTS, PROCESSES, REPLOG, TREE};
};
const _: () = {
    use fabric::session::{Callee, Caller, Completed, Grants, Lane, LinkId, Outgoing, Start, Ticket, Turn};
};
const _: () = {
    use fabric::setup::{
        ANSWER_BYTES, Accepting, Answer, Dialled, Dialling, Identity, Keys, MAGIC, ONWARD_BYTES,
        ONWARD_MAGIC, Open, Opened, PREAMBLE_BYTES, Preamble, QueuePair, Rail, RecordKeys,
        SEALED_HELLO_BYTES, Security, Step, TERMS_BYTES_MAX, VERSION_MAX, VERSION_MIN, Versions, Welcome,
        onward, read_onward, refusal,
    };
};
const _: () = {
    use fabric::shm::{BULK_RING_BYTES, End, Setup, ShmLink, Step, URGENT_RING_BYTES};
};
const _: () = {
    use fabric::sim::{Faults, Network};
};
const _: () = {
    use fabric::tcp::{KEY_BYTES, Protection, ROOM_BYTES, TcpLink, record, tune};
};
const _: () = {
    use fabric::tcp::record::{
        DIRECT_BYTES_MIN, PREFIX_BYTES, RECORD_BYTES_MAX, Record, SHARED_BYTES_MAX, SMALL_BYTES_MAX,
    };
};
const _: () = {
    use fabric::transfer::{
        Finished, Initiator, NATIVE_BYTES, NativePiece, NotTaken, PIECE_BYTES, PIECES_MAX, SLOTS_MAX, Target,
        TransferOp, WAITING_MAX,
    };
};
const _: () = {
    use fabric::verbs::{
        Access, Adapter, AddressKind, Atomics, COMPLETIONS_MAX, Capabilities, Completion, CompletionQueue,
        Completions, Coordinates, Device, DeviceEvent, Error, Failure, Limits, MemoryRegion, Mtu, News,
        Operation, Pending, PortAddress, PortStatus, ProtectionDomain, QueuePair, QueuePairConfig,
        REPOST_BATCH, Received, RemotePlace, Request, Segment, SharedReceiveQueue, Source, State, VerbsLink,
        Work, probe,
    };
};
const _: () = {
    use fuse::{
        Agreed, Attr, Config, DirBuffer, EntryOut, Errno, Error, FileType, Filesystem, Forgotten, Header,
        Inheritance, Lock, MountOptions, Notifier, Operation, ROOT_ID, Received, Reply, Request,
        RetainedWrite, Session, SetAttr, SetTime, Slot, StatFs, StateArea, Stopper, Timestamp, abi,
        init_flags, mount, new_journal, open_flags,
    };
};
const _: () = {
    use fuse::abi::{
        AccessIn, AttrOut, AttrReply, BatchForgetIn, CopyFileRangeIn, CreateIn, Dirent, Entry, FallocateIn,
        FileLock, FlushIn, ForgetIn, ForgetOne, FsyncIn, GetAttrIn, GetXattrIn, GetXattrOut, InHeader,
        InitIn, InitOut, InterruptIn, InvalEntryOut, InvalInodeOut, IoctlIn, IoctlOut, LinkIn, LkIn, LseekIn,
        LseekOut, MkDirIn, MkNodIn, NOTIFY_INVAL_ENTRY, NOTIFY_INVAL_INODE, NOTIFY_RESEND, NOTIFY_STORE,
        OpenIn, OpenOut, OutHeader, PollIn, PollOut, ReadIn, ReleaseIn, Rename2In, RenameIn, SetAttrIn,
        SetXattrIn, StatFsOut, StoreOut, UNIQUE_INTERRUPT, UNIQUE_RESEND, WRITE_KILL_SUIDGID, WriteIn,
        WriteOut, init_flags, opcode, open_flags,
    };
};
const _: () = {
    use fuse::abi::init_flags::{
        ASYNC_DIO, ASYNC_READ, ATOMIC_O_TRUNC, AUTO_INVAL_DATA, BIG_WRITES, CACHE_SYMLINKS,
        DIRECT_IO_ALLOW_MMAP, DO_READDIRPLUS, DONT_MASK, FLOCK_LOCKS, HAS_RESEND, INIT_EXT, MAX_PAGES,
        NO_OPEN_SUPPORT, NO_OPENDIR_SUPPORT, PARALLEL_DIROPS, POSIX_ACL, POSIX_LOCKS, READDIRPLUS_AUTO,
        WRITEBACK_CACHE,
    };
};
const _: () = {
    use fuse::abi::opcode::{
        ACCESS, BATCH_FORGET, COPY_FILE_RANGE, CREATE, DESTROY, FALLOCATE, FLUSH, FORGET, FSYNC, FSYNCDIR,
        GETATTR, GETLK, GETXATTR, INIT, INTERRUPT, IOCTL, LINK, LISTXATTR, LOOKUP, LSEEK, MKDIR, MKNOD, OPEN,
        OPENDIR, POLL, READ, READDIR, READDIRPLUS, READLINK, RELEASE, RELEASEDIR, REMOVEXATTR, RENAME,
        RENAME2, RMDIR, SETATTR, SETLK, SETLKW, SETXATTR, STATFS, SYMLINK, TMPFILE, UNLINK, WRITE,
    };
};
const _: () = {
    use fuse::abi::open_flags::{
        CACHE_DIR, DIRECT_IO, KEEP_CACHE, NOFLUSH, NONSEEKABLE, PARALLEL_DIRECT_WRITES, STREAM,
    };
};
const _: () = {
    use fuse::init_flags::{
        ASYNC_DIO, ASYNC_READ, ATOMIC_O_TRUNC, AUTO_INVAL_DATA, BIG_WRITES, CACHE_SYMLINKS,
        DIRECT_IO_ALLOW_MMAP, DO_READDIRPLUS, DONT_MASK, FLOCK_LOCKS, HAS_RESEND, INIT_EXT, MAX_PAGES,
        NO_OPEN_SUPPORT, NO_OPENDIR_SUPPORT, PARALLEL_DIROPS, POSIX_ACL, POSIX_LOCKS, READDIRPLUS_AUTO,
        WRITEBACK_CACHE,
    };
};
const _: () = {
    use fuse::open_flags::{
        CACHE_DIR, DIRECT_IO, KEEP_CACHE, NOFLUSH, NONSEEKABLE, PARALLEL_DIRECT_WRITES, STREAM,
    };
};
const _: () = {
    use launcher::{
        App, Binding, Config, Effect, Error, Event, Job, Launch, Level, Mpi, Options, RANKS_MAX, Severity,
        Stdin, agent, allocation, arch, hosts, peer, placement, pmi, registry, rpc, run,
    };
};
const _: () = {
    use launcher::agent::{NAME, main};
};
const _: () = {
    use launcher::allocation::{Allocation, System};
};
const _: () = {
    use launcher::arch::{Builds, Error, parse, suitable};
};
const _: () = {
    use launcher::hosts::{Error, Host, Resolver, decode_text};
};
const _: () = {
    use launcher::peer::tcp_peer_uid;
};
const _: () = {
    use launcher::placement::{ByLoad, Error, Part, Policy};
};
const _: () = {
    use launcher::pmi::{
        KEY_BYTES_MAX, KVSNAME_MAX, LINE_BYTES_MAX, LINGER, PAIRS_PER_RANK_MAX, Phase, VALUE_BYTES_MAX,
        process_mapping,
    };
};
const _: () = {
    use launcher::registry::{Client, Control, JobInfo, Listing, Query, Registry, SERVICE, Share};
};
const _: () = {
    use launcher::rpc::{Connection, Error, is_administrator};
};
const _: () = {
    use loadlevel::{
        Config, Demand, Error, Handle, INTERVAL, LoadLevel, NodeLoad, PROGRAMS_PROPERTY, RANKS_MAX, Row,
        STALE_AFTER, SWITCH_PROPERTY, Sample, Sampler, Spread, Table, cost, place, placement,
    };
};
const _: () = {
    use lustre_like_fs::{
        CacheStats, Client, Config, Copies, Error, Figures, Layout, Options, Pattern, ServerSpace, Servers,
        Striping, Traffic, admin, client, error, forbid_new_metadata_store, fuse_config, layout, mds, mount,
        mount_options, recover_metadata, servers, wire,
    };
};
const _: () = {
    use lustre_like_fs::admin::{
        COPIES_MAX, Call, Cursor, Depth, Findings, MetadataRole, NodeStatus, Overview, Problem, Request,
        Response, Settings, StoreState, Survey,
    };
};
const _: () = {
    use lustre_like_fs::client::{Caller, Client, attributes, stripes};
};
const _: () = {
    use lustre_like_fs::client::stripes::{Copies, Figures, ServerSpace, Striping};
};
const _: () = {
    use lustre_like_fs::error::Error;
};
const _: () = {
    use lustre_like_fs::layout::{
        FILE_BYTES_MAX, Layout, Pattern, Piece, STRIPE_BYTES_DEFAULT, STRIPE_BYTES_MAX, STRIPE_BYTES_MIN,
    };
};
const _: () = {
    use lustre_like_fs::mds::{Namespace, namespace, record, store};
};
const _: () = {
    use lustre_like_fs::mds::namespace::{Namespace, REPLIES_PER_SOURCE_MAX};
};
const _: () = {
    use lustre_like_fs::mds::record::{
        COOKIE_FIRST, COUNTERS, Counters, DIRECTORY, Inode, KIND_MASK, Link, Listed, OPENS, PURGES, REGULAR,
        REPLIES, ROOT, SETGID, SYMLINK, inode_key, listing_key, listing_prefix, name_key, open_key,
        open_of_key, operation_of_key, purge_key, reply_key, xattr_key,
    };
};
const _: () = {
    use lustre_like_fs::mds::store::{Batch, Disk, Memory, Persist, Row, Store};
};
const _: () = {
    use lustre_like_fs::mount::{Mount, Processes, can_serve, fuse_config, mount_options};
};
const _: () = {
    use lustre_like_fs::servers::{Config, Servers};
};
const _: () = {
    use lustre_like_fs::wire::{
        Attr, Create, Entry, Handle, Link, MetaReply, MetaRequest, MetaVerb, Operation, Place, Readdir,
        Rename, SetPattern, SetTime, Setattr, Setxattr, Space,
    };
};
const _: () = {
    use membership::{
        Act, CHANGE_DEADLINE, Change, ChangeKind, Clock, Command, Config, Core, Driven, Echo, Effect, Ended,
        Entered, Error, Event, Feed, FenceResult, Handle, Heartbeat, History, INBOX_MAX, Lease, Lessor,
        Membership, Missed, Node, NodeState, NodeStatus, Outcome, Property, Quotas, Ranges, RequestId, Setup,
        Status, Table, Timeouts, TimeoutsError, Timings, Transition, Transitions, View, command, core, court,
        detection, discard_log, enter, fencing, follow_transitions, heartbeat, history, init_table,
        init_table_with, join, log_dir, machine, now, persist_joined, probe, quota, ranges, recover_table,
        saved, saved_table, saved_view, table, talk, timings, token, transition, watch, wire,
    };
};
const _: () = {
    use membership::command::{
        Act, Command, Describe, Drain, Enter, Fenced, HoldShare, Life, LimitUser, Lives, Outcome, Rename,
        ReturnPids, Run, Runs, Voters,
    };
};
const _: () = {
    use membership::core::{
        CHANGES_MAX, Canary, Config, Core, Effect, Event, NodeStatus, OnDisk, RequestId, Status,
    };
};
const _: () = {
    use membership::court::of;
};
const _: () = {
    use membership::detection::Detector;
};
const _: () = {
    use membership::fencing::{
        Action, Crew, Device, Effect, Event, Fault, Feeder, Fencer, Level, Plan, Report, RunId, agent,
        device, feeder, fencer,
    };
};
const _: () = {
    use membership::fencing::agent::{Crew, OUTPUT_BYTES_MAX, Report, run};
};
const _: () = {
    use membership::fencing::device::{
        ANY, Action, DEVICES_MAX, Device, Fault, LEVELS_MAX, Level, PARAMETERS_MAX, Plan, RETRIES_MAX,
        TIMEOUT_MAX, VALUE_BYTES_MAX, check_levels, levels,
    };
};
const _: () = {
    use membership::fencing::feeder::{Effect, Event, FEEDS, Feeder};
};
const _: () = {
    use membership::fencing::fencer::{
        Effect, Event, Fencer, PAUSE_MAX, PAUSE_MIN, RUNNING_MAX, RunId, SLACK, patience,
    };
};
const _: () = {
    use membership::heartbeat::{ECHO_BYTES, Echo, HEARTBEAT_BYTES, Heartbeat, Replay};
};
const _: () = {
    use membership::history::{History, Missed, Transitions};
};
const _: () = {
    use membership::machine::Machine;
};
const _: () = {
    use membership::probe::{PROBE_BYTES, parse_reply, reply, request};
};
const _: () = {
    use membership::quota::{LIMITS_MAX, Portion, PortionChange, Quotas};
};
const _: () = {
    use membership::ranges::{
        Grant, OBJECT_RANGE_BITS, OBJECT_RANGES_MAX, PID_BLOCKS_MAX, RangeChange, Ranges, object_ids,
    };
};
const _: () = {
    use membership::saved::{load, path, save};
};
const _: () = {
    use membership::table::{
        FEED_MAX, Feed, HISTORY_MAX, NAME_BYTES_MAX, Table, check_row, founded, join, reborn, remove, rules,
    };
};
const _: () = {
    use membership::table::rules::{
        INFO_BYTES_MAX, INFO_MAX, NAME_BYTES_MAX, VOTERS_WANTED, check_row, describe, drain, enter, fenced,
        founded, invite, join, leave, reborn, remove, rename, result_in_words, revoke, rise, set_direct_max,
        set_runs, set_states, want_voters,
    };
};
const _: () = {
    use membership::talk::{
        Answer, Ask, Change, Condition, Decided, Followed, Hearsay, Hello, Lead, Newer, Noted, Replace,
        Request, Say,
    };
};
const _: () = {
    use membership::timings::Timings;
};
const _: () = {
    use membership::token::{
        CLUSTER_BYTES_MAX, LIFE_SECONDS_MAX, MachineNumber, PREFIX, SEEDS_MAX, TEXT_BYTES_MAX, TICKETS_MAX,
        Ticket, TicketChange, TicketId, Tickets, Token, TokenError, USES_MAX, Use, joining_key, wrap_for,
    };
};
const _: () = {
    use membership::transition::{Change, ChangeKind, Charter, Transition, WHY_BYTES_MAX};
};
const _: () = {
    use membership::watch::{
        Aim, Beats, Cut, Lease, Leases, Office, Pace, Relay, Roster, Station, Tree, Watcher, beats, cut,
        health, lease, pace, relay, rings, roster, station, tree, watcher, wire,
    };
};
const _: () = {
    use membership::watch::beats::{Aim, Beats};
};
const _: () = {
    use membership::watch::cut::{Cut, Doubt, Effect, Event};
};
const _: () = {
    use membership::watch::health::{Health, SCORE_MAX};
};
const _: () = {
    use membership::watch::lease::{Lease, Leases};
};
const _: () = {
    use membership::watch::pace::{DIRECT_MAX, DIRECT_MAX_RANGE, MEMBERS_MAX, MESSAGES_PER_SECOND_MAX, Pace};
};
const _: () = {
    use membership::watch::relay::Relay;
};
const _: () = {
    use membership::watch::rings::{Rings, place};
};
const _: () = {
    use membership::watch::roster::{Roster, spot};
};
const _: () = {
    use membership::watch::station::{Effect, Event, Office, Station};
};
const _: () = {
    use membership::watch::tree::{Effect, Event, Tree, branch};
};
const _: () = {
    use membership::watch::tree::branch::{
        Answer, Branch, CHILDREN_MAX, Care, Child, WHOLE, members, parts, rest,
    };
};
const _: () = {
    use membership::watch::watcher::{Effect, Event, Watcher};
};
const _: () = {
    use membership::watch::wire::{
        ALARMS_MAX, Ack, Alarm, Alarms, Beat, Body, Note, SPANS_MAX, SUSPECTS_MAX, Say, Span, Suspect,
        TRANSITIONS_MAX, Transition,
    };
};
const _: () = {
    use membership::wire::{FenceResult, Node, NodeState, Property, View};
};
const _: () = {
    use node::{
        Error, admin, capture, cli, config, daemon, error, keeper, local, note, quick, say, shadow, sys,
        verb, watchdog,
    };
};
const _: () = {
    use node::admin::server;
};
const _: () = {
    use node::admin::server::{
        Answering, Connection, Desk, is_owner, listen, next_frame, not_permitted, refuse, refuse_because,
    };
};
const _: () = {
    use node::capture::{conversation, file, packet, stream};
};
const _: () = {
    use node::capture::conversation::{Conversations, Happened, What};
};
const _: () = {
    use node::capture::file::{Capture, Packet};
};
const _: () = {
    use node::capture::packet::Segment;
};
const _: () = {
    use node::capture::stream::{Piece, Stream};
};
const _: () = {
    use node::cli::{COMMANDS, Cli, Completion, Man, Verb, called_as, normalize};
};
const _: () = {
    use node::config::{
        Fence, FenceAction, KeyRing, NodeConfig, PID_REGION, PORT, Provider, RAILS_MAX, RdmaConfig, Security,
        StateDir, Step, WatchdogConfig, all_providers, default_cpus, default_memory, default_startup,
        fence_plan, read_key, unfencing,
    };
};
const _: () = {
    use node::daemon::{claim, control, data, init_config, membership, start_logging};
};
const _: () = {
    use node::daemon::control::{EVICTED, REMOVED, run};
};
const _: () = {
    use node::daemon::data::run;
};
const _: () = {
    use node::daemon::membership::{enter, first_table, join, row};
};
const _: () = {
    use node::error::Error;
};
const _: () = {
    use node::keeper::{Keeper, tell_to_stop, wait_until_free};
};
const _: () = {
    use node::local::{LOG, NODES_MAX, Plan, Running, default_dir, lab, member, network, node_name};
};
const _: () = {
    use node::local::lab::{Lifeline, down, start, stop, up};
};
const _: () = {
    use node::local::member::run;
};
const _: () = {
    use node::local::network::{address, make_bridge, plug_in, set_address, set_link};
};
const _: () = {
    use node::quick::{beside, ended, main};
};
const _: () = {
    use node::say::{is_unheard, line};
};
const _: () = {
    use node::shadow::{BEGUN, NAME, go_on, main};
};
const _: () = {
    use node::sys::{
        Fork, Signals, become_command, begin, end_on_closed_pipe, fork, group_name, in_new_network,
        in_new_session, kill_namespace, new_session, set_name, set_watchdog_timeout, try_unshare, unshare,
        user_id, user_name, watchdog_has_magic_close, watchdog_timeout,
    };
};
const _: () = {
    use ::node::verb::{
        Outcome, addnode, allowance, api, bash_ll, cap, change, cluster, command_or_shell, config, daemon,
        dlm_tool, doctor, drain, fabric, find_node, fs, human, job, limit, loadlevel, loads, lock, locks,
        manual, membership, migrate, monitor, mount, node, node_or, nodes, onall, onnode, pbs, print_json,
        print_table, ps, rsh, shell, ssirun, top, tracer, transitions, usage, view, where_pid, wikid,
    };
};
const _: () = {
    use node::verb::addnode::Addnode;
};
const _: () = {
    use node::verb::allowance::Allowance;
};
const _: () = {
    use node::verb::api::{
        ClusterDetailedtransition, ClusterMembership, ClusterName, ClusterTransition, ClusternodeAvail,
        ClusternodeInfo, ClusternodeNum, ClusternodeSetinfo, How, WhichName,
    };
};
const _: () = {
    use node::verb::bash_ll::BashLl;
};
const _: () = {
    use node::verb::cap::Cap;
};
const _: () = {
    use node::verb::cluster::{Cluster, Init, Machine, TimeoutFlags, Up, Verb, make, tell_of_watchdog};
};
const _: () = {
    use node::verb::config::Config;
};
const _: () = {
    use node::verb::daemon::{Daemon, LocalNode};
};
const _: () = {
    use node::verb::dlm_tool::{NAME, is_called, run};
};
const _: () = {
    use node::verb::doctor::Doctor;
};
const _: () = {
    use node::verb::drain::Drain;
};
const _: () = {
    use node::verb::fabric::Fabric;
};
const _: () = {
    use node::verb::fs::{Fs, await_metadata, has_only_metadata, only_on};
};
const _: () = {
    use node::verb::job::{Job, Jobs, Target};
};
const _: () = {
    use node::verb::limit::Limit;
};
const _: () = {
    use node::verb::loadlevel::Loadlevel;
};
const _: () = {
    use node::verb::loads::{Fastnode, Loads, allocation, fastest};
};
const _: () = {
    use node::verb::lock::{Lock, USAGE};
};
const _: () = {
    use node::verb::locks::Locks;
};
const _: () = {
    use node::verb::manual::write;
};
const _: () = {
    use node::verb::membership::{Describe, Named, Rename, Rmnode, drain, stop};
};
const _: () = {
    use node::verb::migrate::{Migrate, carry_out, set_placement, summary};
};
const _: () = {
    use node::verb::monitor::Monitor;
};
const _: () = {
    use node::verb::mount::{HELPER, Helper, Mount};
};
const _: () = {
    use node::verb::node::{Join, Node, become_member, claim};
};
const _: () = {
    use node::verb::nodes::{Nodes, leave_to_serve, state};
};
const _: () = {
    use node::verb::onall::{Onall, Onclass};
};
const _: () = {
    use node::verb::onnode::{Fast, Localview, Onnode, run_shadowed, run_spec, spec, tasks, try_on};
};
const _: () = {
    use node::verb::pbs::Pbs;
};
const _: () = {
    use node::verb::ps::{Ps, census, duration, percent};
};
const _: () = {
    use node::verb::ps::census::{Census, Users, take};
};
const _: () = {
    use node::verb::rsh::{NAME, Rsh};
};
const _: () = {
    use node::verb::shell::Shell;
};
const _: () = {
    use node::verb::ssirun::{Ssirun, normalize};
};
const _: () = {
    use node::verb::top::Top;
};
const _: () = {
    use node::verb::tracer::{TOOLS, Tool, next_program};
};
const _: () = {
    use node::verb::transitions::{Transitions, as_json, line, utc};
};
const _: () = {
    use node::verb::usage::Usage;
};
const _: () = {
    use node::verb::view::View;
};
const _: () = {
    use node::verb::where_pid::WherePid;
};
const _: () = {
    use node::verb::wikid::Wikid;
};
const _: () = {
    use node::watchdog::Watchdog;
};
const _: () = {
    use pm::{
        Asker, Config, Handle, Pm, cgroup, client, control, filter, init, link, migrate, procfs, rights, sys,
        table, vessel, view, wire,
    };
};
const _: () = {
    use pm::cgroup::{CONTROLLERS, OTHERS, ROOT, Tree, allowance_in, claim_origin, record_origin, sweep};
};
const _: () = {
    use pm::client::{
        Begun, Credit, Ending, Error, Everywhere, Foreground, Input, LINE_BYTES_MAX, LineMux, News, Outlet,
        Outputs, Parcel, RawMode, Session, Signals, Still, TaskEvent, Tasks, Watch, environment, everywhere,
        foreground, in_foreground, signal_text, stdio_here,
    };
};
const _: () = {
    use pm::control::{
        ClientId, Config, Core, CoreConfig, Effect, Error, Event, Handle, Outbox, Pm, caller, event, lane,
        limits, nodes, origin, routes, streams,
    };
};
const _: () = {
    use pm::control::caller::{Caller, credentials};
};
const _: () = {
    use pm::control::event::{ClientId, CoreConfig, Effect, Event};
};
const _: () = {
    use pm::control::lane::{Admission, Inlet, Lane, Ticket, Track};
};
const _: () = {
    use pm::control::limits::{
        ATTEMPT, BY_AND_BY, CLIENT_QUEUE_BYTES_MAX, HOSTED_MAX, HURRIED_FOR, HURRIED_LONGEST, INIT_LONGEST,
        KILL_LONGEST, KILLS_MAX, LANE_QUEUE_BYTES_MAX, LANE_WINDOW, REPLACED_WITHIN, RETRY_LONGEST,
        RETRY_SHORTEST, ROLLS_LONGEST, SCAN_BYTES_MAX, SESSIONS_MAX, SESSIONS_OF_ROOT, SPAWN_BYTES_MAX,
        SPAWN_LONGEST, TABLE_KEPT, TABLE_LONGEST, TABLE_READERS_MAX, WIDOWED_MAX,
    };
};
const _: () = {
    use pm::control::nodes::{Changes, Keeper, Nodes};
};
const _: () = {
    use pm::control::origin::{Books, Place};
};
const _: () = {
    use pm::control::routes::{Route, Routes};
};
const _: () = {
    use pm::control::streams::{Input, InputError, Output, Relay, behind};
};
const _: () = {
    use pm::filter::{CALLS, Instruction, NATIVE, NATIVE_PLACE, Question, Watched, program};
};
const _: () = {
    use pm::init::{
        EXIT_FAILED, Error, InitConfig, NAME, TASKS_MAX, config, error, main, run, shadow, spawn,
    };
};
const _: () = {
    use pm::init::config::InitConfig;
};
const _: () = {
    use pm::init::error::Error;
};
const _: () = {
    use pm::init::shadow::{Effect, Event, MARK, Shadow};
};
const _: () = {
    use pm::link::{Error, Link};
};
const _: () = {
    use pm::migrate::{
        Client, ClientError, Migration, MigrationConfig, Move, MoveRequest, MoveState, Phase, SERVICE,
        SHADOW_FLAG,
    };
};
const _: () = {
    use pm::procfs::{
        FILE_BYTES_MAX, Hiding, LOCAL_PROC, NodeRows, PART_BYTES_MAX, ProcFs, ProcessTable, REQUEST_DEADLINE,
        brief, ids_in_use, pids, read_file, read_machine, read_part, read_row, read_rows, session_config,
    };
};
const _: () = {
    use pm::rights::{Placement, Right, Rights};
};
const _: () = {
    use pm::sys::{
        clone, deputy, doorstep, kin, ledger, memory, mount, native, notify, pidfd, ptrace, schedule,
        seccomp, session, signal, socket, stream, task, vessel, wait, watch,
    };
};
const _: () = {
    use pm::sys::clone::{CONFIG_FD, exit_at_once, fork_whole, inherited_config, spawn_in_namespaces};
};
const _: () = {
    use pm::sys::deputy::{decode, start};
};
const _: () = {
    use pm::sys::doorstep::Doorstep;
};
const _: () = {
    use pm::sys::kin::{NAME, start};
};
const _: () = {
    use pm::sys::ledger::{Entry, Ledger, SLOTS};
};
const _: () = {
    use pm::sys::memory::{give_back, hand_down_program, keep_for_streams, share_heaps};
};
const _: () = {
    use pm::sys::mount::bind_once_served;
};
const _: () = {
    use pm::sys::native::{ARGUMENTS, kill_group, limit, limit_core, pidfd_open, ptrace};
};
const _: () = {
    use pm::sys::notify::{Listener, Notification, Response};
};
const _: () = {
    use pm::sys::pidfd::end_of;
};
const _: () = {
    use pm::sys::ptrace::{Origin, detach, interrupt, listen, origin, proceed, seize};
};
const _: () = {
    use pm::sys::seccomp::install;
};
const _: () = {
    use pm::sys::session::{group, personality, session};
};
const _: () = {
    use pm::sys::signal::{
        Told, bequeath, bit, block, block_all, block_only, die_of, ignore_children, ignore_only, inherited,
        is_ignored, kill, listen, next, run_as_others, run_first, send, send_to_thread, signal_others,
        supervise,
    };
};
const _: () = {
    use pm::sys::socket::{make_room, peer_groups};
};
const _: () = {
    use pm::sys::stream::Stream;
};
const _: () = {
    use pm::sys::task::{
        Controlling, HoldsZero, Plan, Recipe, Seat, Step, TOLD_BYTES, become_task, join, start,
    };
};
const _: () = {
    use pm::sys::vessel::{Scaffold, kernel_code, place_descriptor, rename_descriptor, replace};
};
const _: () = {
    use pm::sys::wait::{CONTINUED, Waited, child, continued, end, next};
};
const _: () = {
    use pm::sys::watch::{Newborn, start};
};
const _: () = {
    use pm::table::ForeignProcesses;
};
const _: () = {
    use pm::vessel::{CHANNEL_VARIABLE, NAME, PATH, main, reopening};
};
const _: () = {
    use pm::view::{ETC_FILES, QUICK, View, ViewConfig, enter};
};
const _: () = {
    use pm::wire::{
        Allowance, CHANNEL, Change, Clocks, Credentials, Failed, JobAgent, Limit, Mark, OUTPUTS, Piece,
        REFUSED, SIGNALS, SPEC_BYTES_MAX, STDERR, STDIN, STDOUT, Schedule, Signal, Standing, Started, Stdio,
        TERMINAL, TO_THE_END, TaskId, TaskSpec, WIDE_FROM, Window, WindowSize, call, client, group, image,
        init, kin, modes, origin, peer, record, usage,
    };
};
const _: () = {
    use pm::wire::call::{Argument, Call, CallId, CallKind, Called, Caller, MEMORY_MAX, Span};
};
const _: () = {
    use pm::wire::client::{Event, GRACE_MS, Hello, Request, Resume, Spawn, ToClient, ToDaemon};
};
const _: () = {
    use pm::wire::group::{Group, Member, Members};
};
const _: () = {
    use pm::wire::image::{DESCRIPTION_BYTES_MAX, Image, Mapping, OpenFile, Run};
};
const _: () = {
    use pm::wire::init::{
        FromInit, Heartbeat, Hello, JOURNAL_VERSION, LEASE_VERSION, Pids, Report, Request, Shadow, TaskState,
        ToInit, VERSION, VERSION_OLDEST, Welcome,
    };
};
const _: () = {
    use pm::wire::kin::{
        Errand, Family, Gone, KEY_PRESSED, Kin, KinNews, KinOrder, News, Numbers, PARENT_DEATH, Parting,
        STOP, Watch, stops, wants_terminal,
    };
};
const _: () = {
    use pm::wire::modes::TerminalModes;
};
const _: () = {
    use pm::wire::origin::{Moved, Roll};
};
const _: () = {
    use pm::wire::peer::{
        Answer, Body, Command, FileOf, News, Notice, Order, ProcessRow, Request, SpawnMany, SpawnOne,
        TableFrom,
    };
};
const _: () = {
    use pm::wire::record::{BYTES, Record};
};
const _: () = {
    use pm::wire::usage::{COMMAND_BYTES_MAX, Finished, RECORDS_MAX, UsageWanted};
};
const _: () = {
    use replog::{
        CHUNK_BYTES, Committed, Config, Core, Directory, Disk, DiskId, Done, Effect, Entry, Envelope, Error,
        Event, Exchange, Handle, HardState, INBOX_MAX, Index, LEARNERS_MAX, Leadership, Mark, Member,
        Message, Order, Origin, Outcome, Payload, Proposal, Recovered, Refusal, RequestId, Role, SLOTS_MAX,
        Sessions, SnapshotMeta, Stamp, Start, StateMachine, Status, Store, Term, Ticket, Turn, VOTERS_MAX,
        Voters, Write, core, create, start, store, wire,
    };
};
const _: () = {
    use replog::core::{Canary, Core, Role, Status};
};
const _: () = {
    use replog::store::{CHUNK_BYTES, Directory, Disk, Done, SEGMENT_BYTES_MAX, Store, disk};
};
const _: () = {
    use replog::store::disk::{Directory, Disk};
};
const _: () = {
    use replog::wire::{decode, encode};
};
const _: () = {
    use ssi_tests::{
        Cluster, QUICK_DETECTION, Ran, cannot_run, cluster, faults, has_cgroups, is_long, kill, lease,
        let_pass, program, run, running, scaled, slurm, ssi_binary, terminal, time_limit, views, wait_until,
        wiki,
    };
};
const _: () = {
    use ssi_tests::faults::{Load, Network, Unkept, signal};
};
const _: () = {
    use ssi_tests::program::Program;
};
const _: () = {
    use ssi_tests::running::{wait_count, wait_state};
};
const _: () = {
    use ssi_tests::slurm::Slurm;
};
const _: () = {
    use ssi_tests::terminal::{END, INTERRUPT, SUSPEND, Terminal};
};
const _: () = {
    use ssi_tests::views::{Silence, Views, Watch, all_up, is, state_in};
};
const _: () = {
    use ssi_tests::wiki::Wikid;
};
