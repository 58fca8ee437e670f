//! The formats that are not protobuf. `examples.txt` has one `NAME HEX` per line, computed from the layouts in the release's source
//! without this tree's encoders. Each example must decode to the value here, and that value must encode to the example.

use base::{Epoch, Incarnation, NodeId};
use fabric::frame::{Access, Flags, Header, Kind, Verdict};
use fabric::provider::DeviceAddress;
use fabric::region::DeviceKey;
use fabric::setup::{self, AcceptHandshake, DialHandshake, HandshakeStep, Identity, Versions};
use fabric::{ClusterKey, Keys, Peer, Priority, Refusal, RemoteKey, Rights, Role, ServiceId};
use membership::token::{TicketId, Token, joining_key};
use membership::{Heartbeat, LeaseReply, ping};
use std::time::{Duration, SystemTime};

const KEY: [u8; 32] = [7; 32];
const CLUSTER: &str = "example";
const PEER: Peer = Peer { node: NodeId(3), role: Role::Data };

fn text(name: &str) -> &'static str {
    let mut lines = include_str!("examples.txt").lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap()
}

fn bytes(name: &str) -> Vec<u8> {
    let hex = text(name);
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn array<const N: usize>(name: &str) -> [u8; N] {
    bytes(name).try_into().unwrap_or_else(|_| panic!("{name} now has {N} bytes"))
}

#[test]
fn local_service_hello() {
    let hello = base::ServiceHello { service: "admin".into(), version: 2 };
    assert_eq!(base::encode_frame(&hello), bytes("local-hello"));
    let mut reader = base::FrameReader::default();
    reader.push(&bytes("local-hello"));
    assert_eq!(reader.next().unwrap(), Some(hello));
}

#[test]
fn fabric_frames() {
    let header = Header {
        kind: Kind::Reply,
        channel: Priority::Meta,
        service: ServiceId(0x101),
        verdict: Verdict::Denied,
        flags: Flags(Flags::ONE_WAY | Flags::AGAIN),
        slot: 5,
        sequence: 6,
        head: 7,
        bulk: 8,
        deadline_ms: 9,
        credit: 10,
    };
    assert_eq!(header.encode(), array("frame-header"));
    assert_eq!(Header::decode(&array("frame-header")), Ok(header));

    let access = Access { region: 1, token: 2, epoch: 3, notify: true, offset: 4, length: 6, at: 5 };
    assert_eq!(access.encode(), array("frame-access"));
    assert_eq!(Access::decode(&array("frame-access")), Ok(access));

    let record = fabric::tcp::record::Record { length: 5_000, direct: true };
    assert_eq!(record.encode(16), array("tcp-record"));
    assert_eq!(fabric::tcp::record::Record::decode(array("tcp-record"), 16), Ok(record));
}

#[test]
fn fabric_frame_codes() {
    use Kind::*;
    use Verdict::*;
    let kinds = [Request, Reply, Chunk, Cancel, Taken, Credit, Write, Read, ReadData, Done, Goodbye];
    assert_eq!(kinds.map(|kind| kind as u8), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    let verdicts = [Answered, NoService, Crashed, Unheard, Denied, Revoked, OutOfBounds];
    assert_eq!(verdicts.map(|verdict| verdict as u8), [0, 1, 2, 3, 4, 5, 6]);
    let channels = [Priority::Control, Priority::Lock, Priority::Meta, Priority::Data];
    assert_eq!(channels.map(|channel| channel as u8), [0, 1, 2, 3]);
    assert_eq!([Flags::MORE, Flags::ONE_WAY, Flags::AGAIN], [1, 2, 4]);
    assert_eq!(fabric::frame::CHUNK_BYTES, 256 << 10);
}

#[test]
fn fabric_region_key() {
    let device = |rail, address, rkey| Some(DeviceKey { rail, at: DeviceAddress { address, rkey } });
    let key = RemoteKey {
        owner: PEER,
        region: 8,
        token: 9,
        epoch: 6,
        length: 10,
        rights: Rights { read: true, write: false },
        devices: [device(4, 11, 7), device(5, 12, 13)],
    };
    assert_eq!(key.encode(), array("region-key"));
    assert_eq!(RemoteKey::decode(&array("region-key")), Ok(key));
}

#[test]
fn fabric_handshake() {
    let key = ClusterKey::from_bytes(KEY);
    let identity = Identity { local: PEER, keys: Keys::one(key.clone()), cluster: CLUSTER.into() };
    assert_eq!(setup::encode_relay_header(PEER, &key, CLUSTER), bytes("relay-header"));
    assert_eq!(setup::read_relay_header(&mut bytes("relay-header"), &identity.keys, CLUSTER), Ok(Some(PEER)));

    // After the preamble of 24 bytes comes the first Noise message, which has a random key.
    let (mut released, versions) = (bytes("handshake-start"), Versions { min: 2, max: 3 });
    let (_, ours) = DialHandshake::speaking(&identity, versions);
    assert_eq!((&ours[..24], ours.len()), (&released[..24], released.len()));
    let step = AcceptHandshake::default().advance(&mut released, &identity).unwrap();
    let HandshakeStep::Send(reply) = step else { panic!("no reply to a released peer: {step:?}") };
    assert_eq!((&reply[..10], reply.len()), (&b"SSIFAB\r\n\0\0"[..], 16 + 64));
    let refusals = [Refusal::Version, Refusal::WrongCluster, Refusal::WrongKey, Refusal::Stranger];
    assert_eq!(refusals.map(|refusal| setup::refusal(refusal)[8]), [1, 2, 3, 4]);
}

#[test]
fn membership_datagrams() {
    let heartbeat = Heartbeat { node: NodeId(3), incarnation: Incarnation(4), sequence: 5 };
    assert_eq!(heartbeat.encode(&KEY, CLUSTER), bytes("heartbeat"));
    assert_eq!(Heartbeat::decode(&bytes("heartbeat"), &KEY, CLUSTER).unwrap(), heartbeat);

    let lease = LeaseReply { heartbeat, granted: Duration::from_millis(6) };
    assert_eq!(lease.encode(&KEY, CLUSTER), bytes("lease-reply"));
    assert_eq!(LeaseReply::decode(&bytes("lease-reply"), &KEY, CLUSTER).unwrap(), lease);

    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(7);
    assert_eq!(ping::request(9), bytes("ping"));
    assert_eq!(ping::reply(&bytes("ping"), || now), Some(bytes("ping-reply")));
    assert_eq!(ping::parse_reply(&bytes("ping-reply")), Some((9, now)));
}

#[test]
fn join_token() {
    let (id, expires) = (TicketId([1; 16]), 1_800_000_000);
    let key = joining_key(&ClusterKey::from_bytes(KEY), id, expires);
    let seeds = ["127.0.0.1:7100", "[::1]:7101"].map(|seed| seed.parse().unwrap()).into();
    let token = Token { id, key, expires, cluster: CLUSTER.into(), seeds };
    assert_eq!(token.text(), text("join-token"));
    assert_eq!(token.proof(&[2; 16], b"row"), array("join-proof"));
    assert_eq!(Token::parse(text("join-token")), Ok(token));
}

/// `another_wire_has_another_version` in `dlm` pins the other kinds of record.
#[test]
fn lock_batch() {
    use dlm::{Key, LockId, Lockspace, Message, Mode, Name, PathDigest, Refusal, Scope, ValueBlock, wire};
    let header = wire::Header {
        version: 2,
        life: Incarnation(3),
        to: Incarnation(4),
        era: Epoch(5),
        number: 6,
        ack: 7,
        is_urgent: true,
    };
    let key = Key { lockspace: Lockspace(8), name: Name::new(b"name").unwrap(), branch: PathDigest::ROOT };
    let value = ValueBlock { bytes: [13; 32], serial: 12, is_valid: true };
    let (lock, scope) = (LockId(10), Scope::Bits(14));
    let granted = Message::Granted { tag: 9, key, lock, mode: Mode::PW, scope, token: 11, value };
    let mut batch = vec![0; wire::HEADER_BYTES];
    header.write(1, &mut batch);
    wire::put(&granted, &mut batch);
    assert_eq!(batch, bytes("lock-batch"));
    assert_eq!(wire::header(&batch).unwrap(), (header, 1));
    assert_eq!(wire::messages(&batch.into()).unwrap(), [granted]);

    let code = |why| {
        let mut record = Vec::new();
        wire::put(&Message::Denied { tag: 9, key, why }, &mut record);
        record[16]
    };
    use Refusal::*;
    let refusals = [Again, TimedOut, Cancelled, Deadlock, NoLock, Busy, NotPending, HasChildren, NoOrphan];
    assert_eq!(refusals.map(code), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!([Invalid(""), Limit("")].map(code), [9, 10]);
}

#[test]
fn signal_record() {
    use pm::wire::{Signal, record::SignalRecord};
    let signal = Signal {
        number: 15,
        code: -1,
        sender: 3,
        sender_uid: 4,
        sender_euid: 5,
        value: 6,
        privileged: true,
        ..Signal::default()
    };
    let record = SignalRecord { signal, orphaned: true };
    assert_eq!(record.encode(), array("signal-record"));
    assert_eq!(SignalRecord::decode(&array("signal-record")), record);
}
