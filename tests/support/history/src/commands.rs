//! Checks the records of commands against the diary of the handlers that have run them.

use std::collections::BTreeMap;

use crate::Violation;

/// Name of the checker for records that contradict the diary.
pub const TRUTH: &str = "records of commands agree with their handlers";
/// Name of the checker for commands that start too often.
pub const ATTEMPTS: &str = "no command starts more often than allowed";
/// Name of the checker for commands that overtake or overlap.
pub const ORDER: &str = "commands run one after another";

/// One start of a handler.
#[derive(Debug, Clone)]
pub struct Run {
    /// Id of the command.
    pub command: String,
    /// Fencing token under which it has started. Tokens of different agents differ.
    pub token: u64,
    /// Time of the start.
    pub started: u64,
    /// True if another handler of its process was running.
    pub is_beside_another: bool,
    /// `None` if its process has ended first.
    pub ending: Option<Ending>,
}

/// End of a handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It has done all its work.
    Finished,
    /// It has seen that it must stop.
    GaveUp,
}

/// What the record of an ended command says about its handlers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// One has finished.
    Finished,
    /// None has finished.
    NotFinished,
    /// It may have run.
    Unknown,
}

/// The record of an ended command.
#[derive(Debug, Clone)]
pub struct Record {
    /// Id of the command.
    pub id: String,
    /// Agent in whose queue it was.
    pub agent: String,
    /// Meaning of its status and its error.
    pub claim: Claim,
    /// Limit of its starts.
    pub max_attempts: usize,
}

/// Checks all commands. `records` are in the order of their queues, and `runs` in that of their starts. `orderly_stops` has the tokens
/// of the leases that were released in order.
///
/// # Errors
/// The first rule that the history breaks.
pub fn check(records: &[Record], runs: &[Run], orderly_stops: &[u64]) -> Result<(), Violation> {
    let mut runs_of: BTreeMap<&str, Vec<&Run>> = BTreeMap::new();
    for run in runs {
        runs_of.entry(&run.command).or_default().push(run);
    }
    let mut last_start: BTreeMap<&str, u64> = BTreeMap::new();
    for record in records {
        let runs = runs_of.remove(record.id.as_str()).unwrap_or_default();
        let broken = |checker, what: &str| {
            let history = runs.iter().map(|run| format!("{run:?}"));
            Err(Violation::new(checker, format!("{record:?} {what}")).with(history))
        };
        let has_finished = runs.iter().any(|run| run.ending == Some(Ending::Finished));
        match record.claim {
            Claim::Finished if !has_finished => return broken(TRUTH, "has never finished"),
            Claim::NotFinished if has_finished => return broken(TRUTH, "has run to its end"),
            Claim::Finished | Claim::NotFinished | Claim::Unknown => {}
        }
        if runs.len() > record.max_attempts {
            return broken(ATTEMPTS, "has started too often");
        }
        if let Some(stopped) = runs.iter().position(|run| orderly_stops.contains(&run.token))
            && stopped + 1 < runs.len()
        {
            return broken(ATTEMPTS, "was repeated after an orderly stop");
        }
        for run in &runs {
            let before = last_start.insert(&record.agent, run.started);
            if run.is_beside_another || before.is_some_and(|before| before > run.started) {
                return broken(ORDER, "has started beside or before an earlier command");
            }
        }
    }
    match runs_of.keys().next() {
        Some(id) => Err(Violation::new(
            TRUTH,
            format!("command {id} has run, and has no record"),
        )),
        None => Ok(()),
    }
}
