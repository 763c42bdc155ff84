//! The messages in one direction of a connection.

use super::network::{FlowId, Host, Network, Positions};
use crate::write_behind::scheduler::TaskId;
use common::Time;
use common::wire::frame::HEADER_BYTES;
use common::wire::{self, Message};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

pub fn frame_bytes(message: &impl Message, payload_bytes: usize) -> u64 {
    (HEADER_BYTES + wire::encode(message).len() + payload_bytes) as u64
}

pub struct Stream<M> {
    network: Rc<Network>,
    flow: FlowId,
    /// Each with the position of its end.
    messages: RefCell<VecDeque<(u64, M)>>,
    idle_reader: Cell<Option<TaskId>>,
}

impl<M> Stream<M> {
    pub fn new(network: &Rc<Network>, from: Host, to: Host) -> Rc<Stream<M>> {
        let flow = network.add_flow(from, to);
        Rc::new(Stream {
            network: network.clone(),
            flow,
            messages: RefCell::default(),
            idle_reader: Cell::new(None),
        })
    }

    pub fn positions(&self) -> Positions {
        self.network.positions(self.flow)
    }

    pub fn undelivered_bytes(&self) -> u64 {
        self.positions().queued - self.positions().arrived
    }

    pub fn send(&self, bytes: u64, message: M) {
        self.messages.borrow_mut().push_back((self.network.send(self.flow, bytes), message));
        if let Some(reader) = self.idle_reader.take() {
            self.network.scheduler.wake(reader);
        }
    }

    pub async fn receive(&self) -> M {
        loop {
            let next = self.messages.borrow_mut().pop_front();
            if let Some((end, message)) = next {
                self.network.read_to(self.flow, end).await;
                return message;
            }
            self.idle_reader.set(Some(self.network.scheduler.current()));
            self.network.scheduler.wait(Time::NEVER).await;
        }
    }
}
