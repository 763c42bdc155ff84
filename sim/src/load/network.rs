//! Links with a rate and a queue. Each host has one link to a switch without limits, and a flow is one
//! direction of a connection. The network knows only the numbers of bytes; `Stream` adds the messages.
//!
//! Flows share each direction of a link equally, and a full link delays all of them by its queue. A flow stops
//! when its receiver has not read for a buffer's length. No packet is lost.

use crate::write_behind::scheduler::{Scheduler, TaskId};
use common::flow::fair::FairQueue;
use common::link_pace::LinkPace;
use common::{Span, Time};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const LATENCY: Span = Span(50_000);
const QUEUE: Span = Span::from_ms(25);
const PACKET_BYTES: u64 = 1448;
/// Packets travel in bursts, which saves events on fast links.
const BURST_BYTES_MAX: u64 = 128 * 1024;
/// One for each of the two links of a flow, and one that waits.
const BURSTS_IN_FLIGHT: u32 = 3;
const RECEIVE_BUFFER_BYTES: u64 = 256 * 1024;
/// A sender notices only a backlog that lasts this long.
const BACKLOG_MIN: Span = Span::from_ms(20);

pub type Host = usize;
pub type FlowId = usize;

/// Positions in the bytes of a flow: `queued` >= `sent` >= `arrived`.
#[derive(Clone, Copy, Default)]
pub struct Positions {
    pub queued: u64,
    sent: u64,
    pub arrived: u64,
    /// When `arrived` has last grown.
    pub moved_at: Time,
    /// Like `moved_at`, but only while the flow has a backlog.
    pub backlog_moved_at: Time,
}

#[derive(Default)]
struct Flow {
    from: Host,
    to: Host,
    positions: Positions,
    bursts: u32,
    last_arrival: Time,
    /// Since when bytes have been on their way without a break.
    busy_since: Time,
    is_within_message: bool,
    /// The receiver reads up to here, and is woken then.
    wanted: u64,
    reader: Option<TaskId>,
}

struct Burst {
    flow: FlowId,
    bytes: u64,
    delay: Span,
}

/// A host's link in one direction.
#[derive(Default)]
struct Port {
    waiting: FairQueue<FlowId, Burst>,
    /// The flows with bursts at this port, or at their other one.
    active_flows: u64,
    /// These two include the burst that is being transmitted.
    bursts: u64,
    bytes: u64,
    carried_bytes: u64,
    /// What a client on this host measures.
    pace: LinkPace,
}

#[derive(Default)]
struct Link {
    ports: [Port; 2],
    bytes_per_s: u64,
    is_cut: bool,
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
}

enum Event {
    Transmitted(Host, Direction, Burst),
    Arrived(Burst),
}

struct Links {
    scheduler: Rc<Scheduler>,
    bytes_per_s: u64,
    links: Vec<Link>,
    flows: Vec<Flow>,
    events: BTreeMap<(Time, u64), Event>,
}

impl Links {
    fn time_for(&self, host: Host, bytes: u64) -> Span {
        Span(bytes * 1_000_000_000 / self.links[host].bytes_per_s)
    }

    fn port(&mut self, host: Host, direction: Direction) -> &mut Port {
        &mut self.links[host].ports[direction as usize]
    }

    fn next_event_at(&self) -> Time {
        self.events.first_key_value().map_or(Time::NEVER, |((at, _), _)| *at)
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.events.insert((at, self.scheduler.unique_id()), event);
    }

    /// Changes the number of active flows at both ports of a flow, and returns the higher one.
    fn count_rivals(&mut self, id: FlowId, change: i64) -> u64 {
        let Flow { from, to, .. } = self.flows[id];
        let [up, down] = [(from, Direction::Up), (to, Direction::Down)].map(|(host, direction)| {
            let port = self.port(host, direction);
            port.active_flows = port.active_flows.saturating_add_signed(change);
            port.active_flows
        });
        up.max(down)
    }

    /// Sends what a flow may send now. The bursts of all its rivals together are about as long as the queue.
    fn send_bursts(&mut self, id: FlowId) {
        loop {
            let Flow { from, to, positions, bursts, wanted, .. } = self.flows[id];
            let ready = positions.queued.min(wanted + RECEIVE_BUFFER_BYTES) - positions.sent;
            if ready == 0 || bursts == BURSTS_IN_FLIGHT || self.links[from].is_cut || self.links[to].is_cut {
                return;
            }
            let rivals = self.count_rivals(id, i64::from(bursts == 0));
            let bytes_per_s = self.links[from].bytes_per_s.min(self.links[to].bytes_per_s);
            let share = bytes_per_s * QUEUE.ms_up() / 1000 / rivals.max(BURSTS_IN_FLIGHT.into());
            // Bursts of one size would make all flows take their turns at the same moment.
            let mean = share.clamp(PACKET_BYTES, BURST_BYTES_MAX);
            let bytes = self.scheduler.random(mean / 2..mean * 3 / 2).min(ready);

            self.flows[id].positions.sent += bytes;
            self.flows[id].bursts += 1;
            self.enqueue(from, Direction::Up, Burst { flow: id, bytes, delay: LATENCY });
        }
    }

    fn enqueue(&mut self, host: Host, direction: Direction, mut burst: Burst) {
        let ahead = self.port(host, direction).bytes;
        burst.delay.0 += self.time_for(host, ahead).min(QUEUE).0;
        let port = self.port(host, direction);
        port.bursts += 1;
        port.bytes += burst.bytes;
        // A long burst gets a turn in each round, as its first packet would.
        port.waiting.push(burst.flow, burst.bytes.min(PACKET_BYTES * 3 / 2), burst);
        if port.bursts == 1 {
            self.transmit_next(host, direction);
        }
    }

    fn transmit_next(&mut self, host: Host, direction: Direction) {
        if let Some((_, burst)) = self.port(host, direction).waiting.pop() {
            let end = self.scheduler.now() + self.time_for(host, burst.bytes);
            self.schedule(end, Event::Transmitted(host, direction, burst));
        }
    }

    fn on_transmitted(&mut self, host: Host, direction: Direction, burst: Burst) {
        let port = self.port(host, direction);
        port.bursts -= 1;
        port.bytes -= burst.bytes;
        port.carried_bytes += burst.bytes;
        self.transmit_next(host, direction);

        let id = burst.flow;
        match direction {
            Direction::Up => self.enqueue(self.flows[id].to, Direction::Down, burst),
            Direction::Down => {
                let flow = &mut self.flows[id];
                let at = flow.last_arrival.max(self.scheduler.now() + burst.delay);
                flow.last_arrival = at;
                flow.bursts -= 1;
                if flow.bursts == 0 {
                    self.count_rivals(id, -1);
                }
                self.schedule(at, Event::Arrived(burst));
                self.send_bursts(id);
            }
        }
    }

    fn on_arrived(&mut self, burst: &Burst) {
        let flow = &mut self.flows[burst.flow];
        let now = self.scheduler.now();
        let before = std::mem::replace(&mut flow.positions.moved_at, now);
        flow.positions.arrived += burst.bytes;

        let backlog_since = Some(before.max(flow.busy_since + BACKLOG_MIN)).filter(|since| *since <= now);
        if backlog_since.is_some() {
            flow.positions.backlog_moved_at = now;
        }
        let awaited_since = flow.is_within_message.then_some(before);
        flow.is_within_message = flow.positions.arrived < flow.wanted;
        self.links[flow.from].ports[Direction::Up as usize].pace.on_moved(now, burst.bytes, backlog_since);
        self.links[flow.to].ports[Direction::Down as usize].pace.on_moved(now, burst.bytes, awaited_since);

        if let Some(reader) = flow.reader.take_if(|_| flow.positions.arrived >= flow.wanted) {
            self.scheduler.wake(reader);
        }
    }

    fn run_due_events(&mut self) {
        while let Some(due) = self.events.first_entry().filter(|first| first.key().0 <= self.scheduler.now())
        {
            match due.remove() {
                Event::Transmitted(host, direction, burst) => self.on_transmitted(host, direction, burst),
                Event::Arrived(burst) => self.on_arrived(&burst),
            }
        }
    }
}

pub struct Network {
    pub scheduler: Rc<Scheduler>,
    links: RefCell<Links>,
    driver: Cell<TaskId>,
}

impl Network {
    pub fn new(scheduler: Rc<Scheduler>, bytes_per_s: u64) -> Network {
        let events = BTreeMap::new();
        let links = Links { scheduler: scheduler.clone(), bytes_per_s, links: vec![], flows: vec![], events };
        Network { scheduler, links: RefCell::new(links), driver: Cell::new(0) }
    }

    /// Moves the bytes of all flows, and never returns.
    pub async fn drive(self: Rc<Self>) {
        self.driver.set(self.scheduler.current());
        loop {
            self.links.borrow_mut().run_due_events();
            let next = self.links.borrow().next_event_at();
            self.scheduler.wait(next).await;
        }
    }

    pub fn add_host(&self) -> Host {
        let Links { links, bytes_per_s, .. } = &mut *self.links.borrow_mut();
        links.push(Link { bytes_per_s: *bytes_per_s, ..Link::default() });
        links.len() - 1
    }

    pub fn set_rate(&self, host: Host, bytes_per_s: u64) {
        self.links.borrow_mut().links[host].bytes_per_s = bytes_per_s;
    }

    /// Stops all flows from and to a host.
    pub fn cut(&self, host: Host) {
        self.links.borrow_mut().links[host].is_cut = true;
    }

    /// What the link of a host has carried in each direction.
    pub fn carried_bytes(&self, host: Host) -> [u64; 2] {
        self.links.borrow().links[host].ports.each_ref().map(|port| port.carried_bytes)
    }

    /// See `LinkPace::delay`.
    pub fn measured_delay(&self, host: Host) -> Duration {
        let [up, down] = &self.links.borrow().links[host].ports;
        up.pace.delay(self.scheduler.now()).max(down.pace.delay(self.scheduler.now()))
    }

    /// See `LinkPace::cost_of_repeating`.
    pub fn cost_of_repeating(&self, host: Host, bytes: u32) -> Duration {
        self.links.borrow_mut().port(host, Direction::Down).pace.cost_of_repeating(bytes)
    }

    pub fn add_flow(&self, from: Host, to: Host) -> FlowId {
        let flows = &mut self.links.borrow_mut().flows;
        flows.push(Flow { from, to, ..Flow::default() });
        flows.len() - 1
    }

    pub fn positions(&self, flow: FlowId) -> Positions {
        self.links.borrow().flows[flow].positions
    }

    /// The bytes that all hosts have sent, or still have to send.
    pub fn total_bytes(&self) -> u64 {
        self.links.borrow().flows.iter().map(|flow| flow.positions.queued).sum()
    }

    fn change(&self, id: FlowId, change: impl FnOnce(&mut Flow)) {
        let mut links = self.links.borrow_mut();
        let before = links.next_event_at();
        change(&mut links.flows[id]);
        links.send_bursts(id);
        if links.next_event_at() < before {
            self.scheduler.wake(self.driver.get());
        }
    }

    /// Queues bytes, and returns the position of their end.
    pub fn send(&self, id: FlowId, bytes: u64) -> u64 {
        self.change(id, |flow| {
            if flow.positions.arrived == flow.positions.queued {
                flow.busy_since = self.scheduler.now();
            }
            flow.positions.queued += bytes;
        });
        self.positions(id).queued
    }

    /// Reads a flow up to a position. Only one task reads a flow.
    pub async fn read_to(&self, id: FlowId, end: u64) {
        self.change(id, |flow| flow.wanted = end);
        while self.positions(id).arrived < end {
            self.links.borrow_mut().flows[id].reader = Some(self.scheduler.current());
            self.scheduler.wait(Time::NEVER).await;
        }
    }

    /// Waits until so many bytes have gone through a flow.
    pub async fn transfer(&self, id: FlowId, bytes: u64) {
        self.read_to(id, self.send(id, bytes)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_share_a_link_and_one_that_is_not_read_stops() {
        let scheduler = Rc::new(Scheduler::new(0));
        let network = Rc::new(Network::new(scheduler.clone(), 1_000_000));
        let receiver = network.add_host();
        let flows = [(); 3].map(|()| network.add_flow(network.add_host(), receiver));
        scheduler.spawn(0, network.clone().drive());
        network.send(flows[2], 9_000_000);
        for (flow, bytes) in [(flows[0], 1_000_000), (flows[1], 3_000_000)] {
            let network = network.clone();
            scheduler.spawn(0, async move { network.transfer(flow, bytes).await });
        }
        scheduler.run(Time(0) + Span::from_ms(60_000));

        let ends_ms = flows.map(|flow| network.positions(flow).moved_at.since(Time(0)).ms_up());
        assert!(ends_ms[0].abs_diff(2290) < 200 && ends_ms[1].abs_diff(4290) < 100, "{ends_ms:?}");
        assert_eq!(network.positions(flows[2]).arrived, RECEIVE_BUFFER_BYTES);
    }
}
