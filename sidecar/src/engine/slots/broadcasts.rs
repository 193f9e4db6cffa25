//! Backend events that concern every slot of a backend, such as a reconnect.
//!
//! There may be a hundred thousand slots, so an event reaches them over several iterations of the
//! event loop. This is safe, because the backend itself learns of such an event only some time
//! after its cause. Only a handover must not overtake such an event.

use std::{collections::VecDeque, rc::Rc};

use pawl_lock::slot::SlotEvent;

use crate::engine::{SlotId, backend::PolicyBackend};

/// An event for all slots of a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BroadcastEvent {
    /// See [`SlotEvent::Reconnected`].
    Reconnected,
    /// See [`SlotEvent::SessionLost`].
    SessionLost { session: u64 },
}

/// The events that have not reached all of their slots yet, oldest first.
#[derive(Debug, Default)]
pub(crate) struct BroadcastQueue {
    /// The event that is being delivered, and the slots that have not received it.
    current: Option<(BroadcastEvent, Vec<SlotId>)>,
    waiting: VecDeque<(BroadcastEvent, Rc<PolicyBackend>)>,
}

impl BroadcastQueue {
    /// Queues an event, unless the same one is still waiting.
    pub(crate) fn push(&mut self, backend: &Rc<PolicyBackend>, event: BroadcastEvent) {
        let is_duplicate = self
            .waiting
            .iter()
            .any(|(other, other_backend)| *other == event && Rc::ptr_eq(other_backend, backend));
        if !is_duplicate {
            self.waiting.push_back((event, Rc::clone(backend)));
        }
    }

    /// Returns whether all events have been delivered.
    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_none() && self.waiting.is_empty()
    }

    /// Returns the next slot and the event to send to it, or `None` if all events are delivered.
    pub(crate) fn pop(&mut self) -> Option<(SlotId, SlotEvent)> {
        loop {
            if let Some((event, slots)) = &mut self.current
                && let Some(slot) = slots.pop()
            {
                return Some((slot, SlotEvent::from(*event)));
            }

            self.current = None;
            let (event, backend) = self.waiting.pop_front()?;
            let slots = backend.slots.by_key.borrow().values().copied().collect();
            self.current = Some((event, slots));
        }
    }
}

impl From<BroadcastEvent> for SlotEvent {
    fn from(event: BroadcastEvent) -> Self {
        match event {
            BroadcastEvent::Reconnected => Self::Reconnected,
            BroadcastEvent::SessionLost { session } => Self::SessionLost { session },
        }
    }
}
