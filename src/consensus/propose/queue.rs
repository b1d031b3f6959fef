//! The commands of one group that wait for a round.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::{sync::oneshot, time::Instant};

use super::{Answer, ProposeError, Proposer, timing::Stages};

/// Maximum number of entries in flight. Two keep the log busy while one is being applied; more
/// would only make the entries smaller.
pub(super) const IN_FLIGHT_MAX: usize = 2;
/// Size at which an entry takes no more commands.
pub(super) const ENTRY_BYTES_MAX: usize = 256 << 10;
/// Maximum number of commands per entry.
const ENTRY_COMMANDS_MAX: usize = 512;
/// Maximum number of queued commands.
const QUEUE_COMMANDS_MAX: usize = 8192;
/// Maximum size of all queued commands. A larger command is accepted if the queue is empty.
pub(super) const QUEUE_BYTES_MAX: usize = 16 << 20;

pub(super) struct QueuedCommand {
    pub(super) command: Bytes,
    /// From this time on, it is not queued, and gives way to a backlog.
    pub(super) start_by: Option<Instant>,
    pub(super) answer: oneshot::Sender<(Answer, Option<Stages>)>,
}

impl QueuedCommand {
    fn is_late(&self) -> bool {
        self.start_by.is_some_and(|start_by| start_by <= Instant::now())
    }
}

/// The commands of an entry, and what it takes to submit it.
pub(super) struct Entry {
    pub(super) commands: Vec<QueuedCommand>,
    pub(super) branch: u32,
    pub(super) proposer: Arc<dyn Proposer>,
}

#[derive(Default)]
pub(super) struct Queue {
    /// `None` when the group is gone.
    proposer: Option<Arc<dyn Proposer>>,
    /// Distinguishes the writes of this process from those of other processes in the region's
    /// history.
    branch: u32,
    commands: VecDeque<QueuedCommand>,
    bytes: usize,
    in_flight: usize,
    /// An entry is being submitted. Ensures that entries keep the order of the queue.
    is_submitting: bool,
    /// If set, new commands are rejected with this error.
    rejection: Option<ProposeError>,
    proposed_entries: u64,
    proposed_commands: u64,
    dropped_commands: u64,
}

impl Queue {
    pub(super) fn new(proposer: Arc<dyn Proposer>) -> Self {
        Self { proposer: Some(proposer), branch: rand::random(), ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    /// Returns the numbers of entries and commands taken since the start.
    pub(super) const fn proposed(&self) -> (u64, u64) {
        (self.proposed_entries, self.proposed_commands)
    }

    /// Returns the number of commands that were abandoned or too late, since the start.
    pub(super) const fn dropped(&self) -> u64 {
        self.dropped_commands
    }

    pub(super) const fn branch(&self) -> u32 {
        self.branch
    }

    /// Whether it has commands, and may submit an entry.
    pub(super) fn is_ready(&self) -> bool {
        !self.commands.is_empty() && !self.is_submitting && self.in_flight < IN_FLIGHT_MAX
    }

    /// Whether waiting would not make the next entry larger.
    pub(super) fn fills_an_entry(&self) -> bool {
        ENTRY_BYTES_MAX <= self.bytes || ENTRY_COMMANDS_MAX <= self.commands.len()
    }

    pub(super) fn push(&mut self, queued: QueuedCommand) -> Result<(), ProposeError> {
        if let Some(rejection) = &self.rejection {
            return Err(rejection.clone());
        }
        // While no entry can be taken, abandoned commands must not fill the queue.
        while let Some(abandoned) = self.commands.pop_front_if(|it| it.answer.is_closed()) {
            self.bytes -= abandoned.command.len();
            self.dropped_commands += 1;
        }
        if queued.is_late() {
            self.dropped_commands += 1;
            return Err(ProposeError::Overloaded);
        }
        let bytes = self.bytes + queued.command.len();
        let too_many = QUEUE_COMMANDS_MAX <= self.commands.len();
        if too_many || (QUEUE_BYTES_MAX < bytes && !self.commands.is_empty()) {
            return Err(ProposeError::Overloaded);
        }
        self.bytes = bytes;
        self.commands.push_back(queued);
        Ok(())
    }

    /// Takes the next entry, if it is ready. The caller must call both
    /// [`finish_submitting`](Self::finish_submitting) and [`finish_entry`](Self::finish_entry).
    pub(super) fn take(&mut self) -> Option<Entry> {
        if !self.is_ready() {
            return None;
        }
        let proposer = self.proposer.clone()?;
        let mut commands = Vec::with_capacity(self.len().min(ENTRY_COMMANDS_MAX));
        let mut bytes = 0;
        while commands.len() < ENTRY_COMMANDS_MAX
            && let Some(next) = self.commands.pop_front_if(|next| {
                commands.is_empty() || bytes + next.command.len() <= ENTRY_BYTES_MAX
            })
        {
            self.bytes -= next.command.len();
            if next.answer.is_closed() || (self.fills_an_entry() && next.is_late()) {
                self.dropped_commands += 1;
                let _ = next.answer.send((Err(ProposeError::Overloaded), None));
            } else {
                bytes += next.command.len();
                commands.push(next);
            }
        }
        if commands.is_empty() {
            return None;
        }
        self.in_flight += 1;
        self.is_submitting = true;
        self.proposed_entries += 1;
        self.proposed_commands += commands.len() as u64;
        Some(Entry { commands, branch: self.branch, proposer })
    }

    pub(super) const fn finish_submitting(&mut self) {
        self.is_submitting = false;
    }

    pub(super) const fn finish_entry(&mut self) {
        self.in_flight -= 1;
    }

    /// Rejects new commands, and returns the queued ones. Stopping is permanent.
    pub(super) fn reject(&mut self, rejection: ProposeError) -> VecDeque<QueuedCommand> {
        if self.rejection != Some(ProposeError::Stopped) {
            self.rejection = Some(rejection);
        }
        self.bytes = 0;
        std::mem::take(&mut self.commands)
    }

    /// Separates a stopped queue from its group.
    pub(super) fn release(&mut self) -> Option<Arc<dyn Proposer>> {
        self.proposer.take()
    }

    /// Whether nothing refers to this queue any more, so that another one can take its place.
    pub(super) const fn is_unused(&self) -> bool {
        self.proposer.is_none() && self.in_flight == 0 && !self.is_submitting
    }

    pub(super) fn accept(&mut self) {
        self.rejection.take_if(|rejection| *rejection != ProposeError::Stopped);
    }
}
