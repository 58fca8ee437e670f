//! Deterministic simulation of a caller and a callee, with failing links, cancels and a slow service. All randomness comes from
//! the seed.

use super::checker::{Call, Checker, channel};
use super::network::{CALLEE, CALLER, Link, LinkParams};
use super::scenario::{CoverageCounters, InjectedBug, Workload};
use crate::ServiceId;
use crate::frame::{CHUNK_BYTES, Flags, FrameKind, Header, ReplyStatus};
use crate::provider::Frame;
use crate::session::{CallId, Callee, Caller, FlowControlLimits, Lane, OutgoingRequest, RequestHandle};
use base::Prng;
use bytes::Bytes;

const LANES: [Lane; 2] = [Lane::Urgent, Lane::Bulk];
/// Steps during which new calls and faults occur.
const STEPS: u64 = 900;
/// Steps within which all calls must finish once new calls and faults have stopped.
const REST_STEPS: u64 = 20_000;

pub struct Simulation {
    prng: Prng,
    bug: InjectedBug,
    grants: FlowControlLimits,
    workload: Workload,
    link_params: LinkParams,
    caller: Caller,
    callee: Callee,
    checker: Checker,
    links: Vec<Link>,
    numbers: u32,
    /// Links that are scheduled to connect or reconnect: (due time, lane, rail).
    dialled: Vec<(u64, Lane, u64)>,
    in_service: Vec<(u64, RequestHandle)>,
    now: u64,
    coverage: CoverageCounters,
}

impl Simulation {
    pub fn new(seed: u64, bug: InjectedBug) -> Simulation {
        let mut prng = Prng::new(seed);
        let grants = FlowControlLimits {
            slots: [0; 4].map(|_: u16| 1 + prng.below(6) as u16),
            window_kib: [0; 4]
                .map(|_: u32| 1 + prng.below(if seed.is_multiple_of(2) { 12 } else { 1200 }) as u32),
        };
        let workload = Workload::of(seed, &mut prng);
        let link_params = LinkParams {
            room: 1 + prng.below(8) as usize,
            delay_max: prng.below(30),
            detection_delay_max: prng.below(120),
            redial_delay_max: prng.below(60),
        };
        let dialled =
            LANES.iter().flat_map(|lane| (0..workload.rails).map(|rail| (0, *lane, rail))).collect();
        Simulation {
            prng,
            bug,
            grants,
            workload,
            link_params,
            caller: Caller::new(5),
            callee: Callee::new(&grants),
            checker: Checker::new(grants.window_kib),
            links: Vec::new(),
            numbers: 0,
            dialled,
            in_service: Vec::new(),
            now: 0,
            coverage: CoverageCounters::default(),
        }
    }

    pub fn run(mut self) -> Result<CoverageCounters, String> {
        for _ in 0..STEPS {
            self.now += 1;
            self.update_links();
            self.step()?;
            if self.now.is_multiple_of(8) {
                self.is_within_bounds()?;
            }
        }
        if self.prng.one_in(10) {
            return self.check_drain();
        }
        self.quiesce()?;
        self.checker.check_complete()?;
        self.check_quiescent()?;
        Ok(self.coverage)
    }

    fn step(&mut self) -> Result<(), String> {
        match self.prng.below(16) {
            0 => self.submit(),
            1..5 => self.pump(CALLER)?,
            5..8 => self.pump(CALLEE)?,
            8..13 => self.deliver_one()?,
            13 if self.prng.one_in(self.workload.slowness) => self.serve_one(),
            14 if self.prng.one_in(self.workload.cancel) => self.cancel(),
            _ if self.prng.one_in(self.workload.cut) => self.cut(),
            _ => {}
        }
        Ok(())
    }

    fn submit(&mut self) {
        let id = self.checker.calls.len() as u64;
        let channel = channel(&mut self.prng);
        let lengths = [0; 4].map(|_: usize| match self.prng.below(self.workload.long) {
            0 => CHUNK_BYTES - 8 + self.prng.below(2) as usize * self.prng.below(CHUNK_BYTES as u64) as usize,
            1 => self.prng.below(9 << 10) as usize,
            2..8 => self.prng.below(600) as usize,
            _ => 0,
        });
        let one_way = self.prng.one_in(self.workload.one_way);
        self.checker.calls.push(Call::new(channel, one_way, lengths));
        let message = self.checker.request(id);
        let request = OutgoingRequest {
            ticket: CallId(id),
            service: ServiceId(7),
            channel,
            message,
            deadline_ms: 1 + id as u32,
            one_way,
        };
        if self.caller.submit(request).is_err() {
            self.coverage.refused += 1;
            self.checker.calls.pop();
        } else {
            self.coverage.calls += 1;
        }
    }

    fn any_link(&mut self) -> Option<usize> {
        let count = self.links.len() as u64;
        (count > 0).then(|| self.prng.below(count) as usize)
    }

    /// Sends a few frames of one end on a random link, checking that the more urgent come first.
    fn pump(&mut self, from: usize) -> Result<(), String> {
        let Some(at) = self.any_link() else {
            return Ok(());
        };
        let mut last = None;
        for _ in 0..=self.prng.below(4) {
            let link = &self.links[at];
            let (lane, id) = (link.lane, link.id(from));
            if !link.has_room(from, self.now, &self.link_params) {
                break;
            }
            let next = if from == CALLER { self.caller.next(lane, id) } else { self.callee.next(lane, id) };
            let Some(frame) = next else {
                break;
            };
            check_frame(&frame, lane)?;
            if from == CALLEE || matches!(frame.header.kind, FrameKind::Request | FrameKind::Chunk) {
                if last.is_some_and(|last| last > frame.header.channel) {
                    return Err(format!("{:?} was behind {last:?}", frame.header.channel));
                }
                last = Some(frame.header.channel);
            }
            self.push(at, from, frame);
        }
        Ok(())
    }

    fn push(&mut self, at: usize, from: usize, frame: Frame) {
        self.coverage.frames += 1;
        self.coverage.chunks += u64::from(frame.header.kind == FrameKind::Chunk);
        self.coverage.again += u64::from(frame.header.flags.has(Flags::AGAIN));
        if self.bug != InjectedBug::FrameLost || !self.prng.one_in(50) {
            self.links[at].push(from, frame, self.now, &self.link_params, &mut self.prng);
        }
    }

    fn deliver_one(&mut self) -> Result<(), String> {
        let Some(at) = self.any_link() else {
            return Ok(());
        };
        let end = self.prng.below(2) as usize;
        self.deliver(at, end).map(|_| ())
    }

    /// True if there was a frame for this end.
    fn deliver(&mut self, at: usize, end: usize) -> Result<bool, String> {
        let now = self.now;
        let Some((header, body)) = self.links[at].pop(end, now) else {
            return Ok(false);
        };
        if end == CALLER {
            self.reply(at, &header, body)?
        } else {
            self.request(at, &header, body)?
        }
        Ok(true)
    }

    fn reply(&mut self, at: usize, header: &Header, body: Bytes) -> Result<(), String> {
        let mut completed = Vec::new();
        let link = self.links[at].id(CALLER);
        self.caller.received(link, header, body, &mut completed).map_err(|e| e.to_string())?;
        self.coverage.completed += completed.len() as u64;
        completed.iter().try_for_each(|done| self.checker.completed(done))
    }

    fn request(&mut self, at: usize, header: &Header, body: Bytes) -> Result<(), String> {
        let (mut starts, sabotaged) = (Vec::new(), body.clone());
        let link = self.links[at].id(CALLEE);
        self.callee.received(link, header, body, &mut starts).map_err(|e| e.to_string())?;
        if self.bug == InjectedBug::StartedAgain && starts.is_empty() && header.kind == FrameKind::Request {
            // Inject the bug of a callee that has forgotten this sequence number.
            let mut oblivious = Callee::new(&self.grants);
            let header = Header { sequence: 1, ..*header };
            oblivious.received(link, &header, sabotaged, &mut starts).map_err(|e| e.to_string())?;
            starts.retain(|start| self.checker.was_started(start));
        }
        for start in &starts {
            let id = self.checker.started(start)?;
            self.in_service.push((id, start.turn));
        }
        Ok(())
    }

    fn serve_one(&mut self) {
        if self.in_service.is_empty() {
            return;
        }
        let (id, turn) = self.in_service.swap_remove(self.prng.below(self.in_service.len() as u64) as usize);
        if self.bug == InjectedBug::NeverServed && self.prng.one_in(20) {
            return;
        }
        self.checker.served(id);
        let mixed_up = self.bug == InjectedBug::WrongReply && self.prng.one_in(20);
        let reply = self.checker.reply(if mixed_up { id / 2 } else { id });
        self.callee.answered(turn, ReplyStatus::Answered, reply);
    }

    fn cancel(&mut self) {
        let open = self.checker.open();
        if !open.is_empty() {
            let id = open[self.prng.below(open.len() as u64) as usize];
            self.coverage.cancelled += 1;
            self.checker.cancelled(id, self.caller.sent(CallId(id)));
            self.caller.cancel(CallId(id));
        }
    }

    fn cut(&mut self) {
        if let Some(at) = self.any_link()
            && !self.links[at].is_cut()
        {
            self.coverage.cuts += 1;
            self.links[at].cut(self.now, &self.link_params, &mut self.prng);
        }
    }

    /// Reports cut links to the ends, and redials them.
    fn update_links(&mut self) {
        let now = self.now;
        for link in &mut self.links {
            if link.detects_cut(CALLER, now) {
                if self.bug != InjectedBug::DeafCaller {
                    self.caller.link_lost(link.id(CALLER));
                }
                let at = now + self.prng.below(self.link_params.redial_delay_max + 1);
                self.dialled.push((at, link.lane, link.rail));
            }
            if link.detects_cut(CALLEE, now) && self.bug != InjectedBug::DeafCallee {
                self.callee.link_lost(link.id(CALLEE));
            }
        }
        self.links.retain(|link| !link.is_gone());
        for (_, lane, rail) in self.dialled.extract_if(.., |(at, ..)| *at <= now) {
            self.numbers += 1;
            let wait = self.prng.below(10);
            self.links.push(Link::new(lane, rail, self.numbers, now, wait));
            self.caller.grant(&self.grants);
        }
    }

    fn is_within_bounds(&self) -> Result<(), String> {
        let windows: usize = self.grants.window_kib.iter().map(|kib| *kib as usize * 1024).sum();
        let slots: usize = self.grants.slots.iter().map(|slots| usize::from(*slots)).sum();
        // The longest message of the simulation. One may be partly received per link and channel, and one may exceed each
        // channel's window.
        let longest = 4 * CHUNK_BYTES;
        let bound = windows + longest * (4 + 2 * self.links.len() + slots);
        match () {
            () if self.callee.stored_bytes() > bound => Err("more is stored than was granted".to_owned()),
            () if self.callee.in_service() > windows / 1024 => {
                Err("more is served than was granted".to_owned())
            }
            () if self.caller.in_flight() > slots => Err("more is in flight than was granted".to_owned()),
            () if self.caller.waiting() > 4 * 5 => Err("more waits than may".to_owned()),
            () => Ok(()),
        }
    }

    /// Runs without new calls or faults until nothing is in flight.
    fn quiesce(&mut self) -> Result<(), String> {
        for _ in 0..REST_STEPS {
            self.now += 1;
            self.update_links();
            let mut moved =
                !self.dialled.is_empty() || self.links.iter().any(|link| link.is_cut() || !link.is_idle());
            for at in 0..self.links.len() {
                moved |= self.exchange(at)?;
            }
            moved |= !self.in_service.is_empty();
            self.serve_one();
            if !moved {
                return Ok(());
            }
        }
        Err("it does not come to rest".to_owned())
    }

    /// Moves frames both ways on a link. True if any moved.
    fn exchange(&mut self, at: usize) -> Result<bool, String> {
        let mut moved = !self.links[at].is_up(CALLER, self.now);
        for end in [CALLER, CALLEE] {
            moved |= self.deliver(at, end)?;
            let (lane, id) = (self.links[at].lane, self.links[at].id(end));
            if self.links[at].has_room(end, self.now, &self.link_params) {
                let next =
                    if end == CALLER { self.caller.next(lane, id) } else { self.callee.next(lane, id) };
                if let Some(frame) = next {
                    check_frame(&frame, lane)?;
                    self.push(at, end, frame);
                    moved = true;
                }
            }
        }
        Ok(moved)
    }

    /// Checks that all credit and slots are returned, and that nothing is buffered needlessly.
    fn check_quiescent(&self) -> Result<(), String> {
        let (caller, callee) = (&self.caller, &self.callee);
        if LANES.iter().any(|lane| caller.has_next(*lane) || callee.has_next(*lane)) {
            return Err("a frame is left".to_owned());
        }
        if (caller.in_flight(), caller.waiting(), callee.in_service()) != (0, 0, 0) {
            return Err(format!("in flight {}, in service {}", caller.in_flight(), callee.in_service()));
        }
        for channel in LANES.iter().flat_map(|lane| lane.channels()) {
            let left = (caller.slots_left(channel), caller.credit_left(channel));
            let granted = (self.grants.slots[channel as usize], self.grants.window_kib[channel as usize]);
            if left != granted {
                return Err(format!("{left:?} of {granted:?} came back on {channel:?}"));
            }
        }
        let kept = self.grants.slots.iter().map(|slots| usize::from(*slots) * 1024).sum();
        if callee.stored_bytes() > kept {
            return Err(format!("{} bytes are kept, {kept} may be", callee.stored_bytes()));
        }
        Ok(())
    }

    /// Drains the session, and checks that every open call is returned and the caller is reset.
    fn check_drain(mut self) -> Result<CoverageCounters, String> {
        let drained: Vec<_> = self.caller.drain().iter().map(|(ticket, sent)| (ticket.0, *sent)).collect();
        self.checker.check_drained(&drained)?;
        if self.caller.is_granted() || self.caller.in_flight() + self.caller.waiting() > 0 {
            return Err("a drained caller is not as new".to_owned());
        }
        self.coverage.drained += drained.len() as u64;
        Ok(self.coverage)
    }
}

/// Checks that a frame matches its header and its lane.
fn check_frame(frame: &Frame, lane: Lane) -> Result<(), String> {
    let header = &frame.header;
    let carried = match &frame.body {
        crate::provider::FrameBody::Message(head, bulk) => head.len() + bulk.len(),
        _ => 0,
    };
    let decoded = Header::decode(&header.encode());
    if decoded != Ok(*header) || header.carried() != carried || Lane::of(header.channel) != lane {
        return Err(format!("a frame that must not be: {header:?} with {carried} bytes"));
    }
    Ok(())
}
