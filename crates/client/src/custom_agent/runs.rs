//! Decides which command a process starts, and what it remembers, reports and refuses. Does no I/O, and reads no clock.
//!
//! The cluster hands out one command at a time, so the last run is all that a process must remember. It does so across terms.
//! `clients/vectors/agent.json` has the cases.
//!
//! Invariants: one handler runs at a time, and a handler that has given up never completes its command.

use std::collections::VecDeque;

use regent_types::frame::{Ack, CommandFrame, FailedFrame};
use regent_types::{CommandId, FencingToken};

use super::handler::ActionResult;
use super::outcome::Outcome;

/// Characters of an error that are sent. The cluster stores no more.
const MAX_ERROR_CHARS: usize = 2_000;
/// Commands that can wait. A second one arrives only after the cluster has ended the first without a report, so the oldest is dropped.
const MAX_WAITING: usize = 64;

/// A command as it has arrived.
pub(super) struct Delivery {
    pub(super) frame: CommandFrame,
    pub(super) payload_text: String,
}

/// Answer to a delivery.
pub(super) enum Step {
    /// Start its handler, and acknowledge it.
    Start(Ack, Box<Delivery>),
    /// Acknowledge a run that this process has started before, and report its outcome if it has ended.
    Known(Ack, Option<Outcome>),
    /// Report that it was not started, because of a request to stop.
    Refuse(Outcome),
}

/// End of a handler.
pub(super) struct Returned {
    pub(super) result: Result<ActionResult, String>,
    /// Whether the handler has seen that it must not go on.
    pub(super) has_given_up: bool,
}

#[derive(Default)]
pub(super) struct Runs {
    last: Option<Run>,
    /// Commands that wait for the running handler, or for the first renewal of the lease.
    waiting: VecDeque<Delivery>,
}

struct Run {
    id: CommandId,
    number: u32,
    /// Token and attempt of its last delivery.
    token: FencingToken,
    attempt: u32,
    state: State,
}

enum State {
    Running,
    /// Still running after a request to stop.
    Stopping,
    /// The action has happened, or has failed without giving up. The outcome also holds for the next attempt.
    Ended(Outcome),
    /// The handler has given up after a request to stop, or was not started. The outcome holds only under this token.
    Stopped(Outcome),
}

impl Runs {
    /// Queues a command, unless it already waits.
    pub(super) fn deliver(&mut self, delivery: Delivery) {
        let frame = &delivery.frame;
        if let Some(reason) = &frame.stop {
            self.request_stop(&frame.command_id, frame.run, reason);
        }
        if self.waiting_frame(&frame.command_id, frame.run).is_some() {
            return;
        }
        if self.waiting.len() == MAX_WAITING {
            self.waiting.pop_front();
        }
        self.waiting.push_back(delivery);
    }

    /// Records a request to stop the running command or a waiting one.
    pub(super) fn request_stop(&mut self, id: &CommandId, number: u32, reason: &str) {
        if let Some(run) = &mut self.last
            && run.is(id, number)
            && matches!(run.state, State::Running)
        {
            run.state = State::Stopping;
        }
        if let Some(frame) = self.waiting_frame(id, number) {
            frame.stop = Some(reason.to_owned());
        }
    }

    fn waiting_frame(&mut self, id: &CommandId, number: u32) -> Option<&mut CommandFrame> {
        let mut frames = self.waiting.iter_mut().map(|delivery| &mut delivery.frame);
        frames.find(|frame| frame.command_id == *id && frame.run == number)
    }

    /// Returns true if the running handler was asked to stop.
    pub(super) fn is_stop_requested(&self) -> bool {
        self.last
            .as_ref()
            .is_some_and(|run| matches!(run.state, State::Stopping))
    }

    /// Forgets the waiting commands at the end of a connection. The next connection delivers them again.
    pub(super) fn drop_waiting(&mut self) {
        self.waiting.clear();
    }

    /// Answers the next command that need not wait. The caller's guard must be valid. `may_start` is false during an orderly stop.
    pub(super) fn next(&mut self, may_start: bool) -> Option<Step> {
        if let Some(run) = &mut self.last {
            if let Some(index) = self
                .waiting
                .iter()
                .position(|delivery| run.answers(&delivery.frame))
            {
                let frame = self.waiting.remove(index)?.frame;
                run.token = frame.token;
                run.attempt = frame.attempt;
                return Some(Step::Known(run.ack(), run.outcome().cloned()));
            }
            if matches!(run.state, State::Running | State::Stopping) {
                return None;
            }
        }
        let delivery = self
            .waiting
            .pop_front_if(|delivery| may_start || delivery.frame.stop.is_some())?;
        let run = self.last.insert(Run::of(&delivery.frame));
        if delivery.frame.stop.is_none() {
            return Some(Step::Start(run.ack(), Box::new(delivery)));
        }
        let refusal = run.stopped(String::new());
        run.state = State::Stopped(refusal.clone());
        Some(Step::Refuse(refusal))
    }

    /// Records the end of the running handler, and returns its outcome. Returns `None` if it has given up without a request to stop.
    /// The term must then end, so that the cluster hands out the command again.
    pub(super) fn finish(&mut self, returned: Returned) -> Option<Outcome> {
        let mut run = self.last.take()?;
        let result = returned
            .result
            .map_err(|error| error.chars().take(MAX_ERROR_CHARS).collect::<String>());
        run.state = match (returned.has_given_up, &run.state) {
            (false, _) => State::Ended(run.ended(result)),
            (true, State::Stopping) => State::Stopped(run.stopped(result.err().unwrap_or_default())),
            (true, State::Running | State::Ended(_) | State::Stopped(_)) => return None,
        };
        self.last.insert(run).outcome().cloned()
    }

    /// Returns the last outcome, if its command was delivered under this token.
    pub(super) fn outcome_under(&self, token: FencingToken) -> Option<Outcome> {
        self.last
            .as_ref()
            .filter(|run| run.token == token)?
            .outcome()
            .cloned()
    }
}

impl Run {
    fn of(frame: &CommandFrame) -> Self {
        Self {
            id: frame.command_id.clone(),
            number: frame.run,
            token: frame.token,
            attempt: frame.attempt,
            state: State::Running,
        }
    }

    fn is(&self, id: &CommandId, number: u32) -> bool {
        self.id == *id && self.number == number
    }

    /// Returns true if a delivery needs no other run than this one.
    fn answers(&self, frame: &CommandFrame) -> bool {
        if !self.is(&frame.command_id, frame.run) {
            return false;
        }
        // After another holder, the machine may no longer be as this outcome says.
        let had_no_other_holder = self.attempt.checked_add(1) == Some(frame.attempt);
        self.token == frame.token || (had_no_other_holder && matches!(self.state, State::Ended(_)))
    }

    fn ack(&self) -> Ack {
        Ack {
            command_id: self.id.clone(),
            run: Some(self.number),
        }
    }

    fn outcome(&self) -> Option<&Outcome> {
        match &self.state {
            State::Running | State::Stopping => None,
            State::Ended(outcome) | State::Stopped(outcome) => Some(outcome),
        }
    }

    fn ended(&self, result: Result<ActionResult, String>) -> Outcome {
        match result {
            Ok(result) => Outcome::complete(self.id.clone(), self.number, result),
            Err(error) => Outcome::failed(self.failed(error)),
        }
    }

    fn stopped(&self, error: String) -> Outcome {
        Outcome::failed(FailedFrame {
            stopped: true,
            ..self.failed(error)
        })
    }

    fn failed(&self, error: String) -> FailedFrame {
        FailedFrame::permanent(self.id.clone(), Some(self.number), error)
    }
}
