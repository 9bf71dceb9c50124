//! Checks commands and their effects: every accepted command completes, each start of a session happens once and in
//! order, and a session has at most one process at a time.

use std::collections::BTreeMap;

use crate::Violation;

/// Name of the checker for commands that never complete.
pub const ENDS: &str = "every command completes";
/// Name of the checker for session starts.
pub const ONCE: &str = "sessions start once and in order";
/// Name of the checker for sessions with two processes.
pub const ONE_PROCESS: &str = "one process per session";

/// Start of a session, as the runtime recorded it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionStart {
    /// Name of the session.
    pub session: String,
    /// Generation of the session that was started.
    pub generation: u64,
}

/// Observed run of a session's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessRun {
    /// Name of the session.
    pub session: String,
    /// Description of the process, for messages.
    pub process: String,
    /// Earliest time at which the process certainly ran.
    pub from: u64,
    /// Latest time at which the process certainly ran.
    pub until: u64,
}

/// Checks that all commands have completed. Each tuple contains a command and its final state, if it has one.
pub fn ended(commands: &[(String, Option<String>)]) -> Result<(), Violation> {
    let open: Vec<String> = commands
        .iter()
        .filter(|(_, ended)| ended.is_none())
        .map(|(command, _)| command.clone())
        .collect();
    if open.is_empty() {
        return Ok(());
    }
    let what = format!(
        "{} of {} accepted commands did not complete",
        open.len(),
        commands.len()
    );
    Err(Violation::new(ENDS, what).with(open))
}

/// Checks session starts in the order in which they happened. `losses` contains the number of starts before each
/// power loss of the host. A power loss leaves nothing of a session, so a start may be repeated if its outcome was
/// not recorded before.
pub fn once_in_order(effects: &[SessionStart], losses: &[usize]) -> Result<(), Violation> {
    let mut last: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
    for (at, SessionStart { session, generation }) in effects.iter().enumerate() {
        if let Some((before, then)) = last.insert(session, (*generation, at))
            && before >= *generation
        {
            let lost = losses.iter().any(|loss| (then + 1..=at).contains(loss));
            if before == *generation && lost {
                continue;
            }
            let what = if before == *generation {
                format!("{session}: generation {generation} started twice")
            } else {
                format!("{session}: generation {generation} started after generation {before}")
            };
            let all = effects.iter().filter(|effect| effect.session == *session);
            return Err(Violation::new(ONCE, what)
                .with(all.map(|effect| format!("generation {}", effect.generation))));
        }
    }
    Ok(())
}

/// Checks that no session had two processes at the same time.
pub fn one_at_a_time(ran: &[ProcessRun]) -> Result<(), Violation> {
    let mut sorted: Vec<&ProcessRun> = ran.iter().collect();
    sorted.sort_by_key(|ran| (ran.session.as_str(), ran.from));
    let mut longest: Option<&ProcessRun> = None;
    for ran in sorted {
        match longest {
            Some(before) if before.session == ran.session && ran.from <= before.until => {
                let line =
                    |ran: &ProcessRun| format!("{} from {} until {}", ran.process, ran.from, ran.until);
                let what = format!("{} runs twice at the same time", ran.session);
                return Err(Violation::new(ONE_PROCESS, what).with([line(before), line(ran)]));
            }
            Some(before) if before.session == ran.session && ran.until < before.until => {}
            _ => longest = Some(ran),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_command_is_reported() {
        let done = ("a".to_owned(), Some("completed".to_owned()));
        assert!(ended(std::slice::from_ref(&done)).is_ok());
        assert_eq!(ended(&[done, ("b".to_owned(), None)]).unwrap_err().history, ["b"]);
    }

    #[test]
    fn repeated_or_late_start_is_reported() {
        let after_losses = |all: &[(&str, u64)], losses: &[usize]| {
            let effect = |(session, generation): &(&str, u64)| SessionStart {
                session: (*session).to_owned(),
                generation: *generation,
            };
            once_in_order(&all.iter().map(effect).collect::<Vec<_>>(), losses)
        };
        let effects = |all: &[(&str, u64)]| after_losses(all, &[]);
        assert!(effects(&[("a", 1), ("b", 1), ("a", 2)]).is_ok());
        assert!(effects(&[("a", 1), ("b", 1), ("a", 1)]).is_err());
        assert!(effects(&[("a", 2), ("b", 1), ("a", 1)]).is_err());

        let again = [("a", 1), ("b", 1), ("a", 1)];
        assert!(after_losses(&again, &[1]).is_ok());
        assert!(after_losses(&again, &[2]).is_ok());
        assert!(
            after_losses(&again, &[0]).is_err(),
            "power loss before the first start"
        );
        assert!(
            after_losses(&again, &[3]).is_err(),
            "power loss after the second start"
        );
        assert!(
            after_losses(&[("a", 2), ("a", 1)], &[1]).is_err(),
            "generations never decrease"
        );
        assert!(
            after_losses(&[("a", 1), ("a", 1), ("a", 1)], &[1]).is_err(),
            "one repetition per power loss"
        );
    }

    #[test]
    fn overlapping_processes_are_reported() {
        let ran = |session: &str, process: &str, from, until| ProcessRun {
            session: session.to_owned(),
            process: process.to_owned(),
            from,
            until,
        };
        assert!(one_at_a_time(&[ran("a", "1", 0, 9), ran("b", "2", 5, 9), ran("a", "3", 10, 12)]).is_ok());
        assert!(one_at_a_time(&[ran("a", "1", 0, 9), ran("a", "3", 9, 12)]).is_err());
        let within = [
            ran("a", "1", 0, 90),
            ran("b", "1", 1, 2),
            ran("a", "2", 91, 92),
            ran("a", "3", 91, 95),
        ];
        assert!(one_at_a_time(&within).is_err());
    }
}
