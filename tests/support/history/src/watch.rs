//! Checks that watches deliver each event once and in order, even if they resume at other nodes.
//!
//! All events form one sequence, and each watcher must have seen a part of it without gaps. The checker combines
//! what all watchers saw to reconstruct the sequence. It therefore detects a gap if another watcher saw the missing
//! event.

use std::collections::BTreeMap;

use crate::Violation;

/// Name of this checker in violations.
pub const CHECKER: &str = "watches without gaps";

/// An event that a watcher received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Position in the sequence.
    pub id: (u64, u64),
    /// Content of the event.
    pub content: String,
}

/// Events that one watcher received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watched {
    /// Name of the watcher, for messages.
    pub watcher: String,
    /// Events in the order in which they arrived.
    pub events: Vec<Event>,
}

/// Checks watchers of the same sequence.
pub fn check(all: &[Watched]) -> Result<(), Violation> {
    let mut sequence: BTreeMap<(u64, u64), (&str, &str)> = BTreeMap::new();
    for Watched { watcher, events } in all {
        for pair in events.windows(2) {
            if pair[0].id >= pair[1].id {
                let what = if pair[0].id == pair[1].id {
                    "saw an event twice"
                } else {
                    "saw an older event after a newer one"
                };
                return Err(Violation::new(CHECKER, format!("{watcher} {what}")).with(
                    pair.iter()
                        .map(|event| format!("{:?} {}", event.id, event.content)),
                ));
            }
        }
        for event in events {
            let known = sequence.entry(event.id).or_insert((watcher, &event.content));
            if known.1 != event.content {
                return Err(
                    Violation::new(CHECKER, format!("event {:?} has different contents", event.id)).with([
                        format!("{}: {}", known.0, known.1),
                        format!("{watcher}: {}", event.content),
                    ]),
                );
            }
        }
    }
    for Watched { watcher, events } in all {
        let (Some(first), Some(last)) = (events.first(), events.last()) else {
            continue;
        };
        let mut seen = events.iter().map(|event| event.id);
        for (id, (who, content)) in sequence.range(first.id..=last.id) {
            if seen.next() != Some(*id) {
                return Err(
                    Violation::new(CHECKER, format!("{watcher} missed an event that {who} saw"))
                        .with([format!("{id:?} {content}")]),
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watched(watcher: &str, ids: &[u64]) -> Watched {
        let event = |id: &u64| Event {
            id: (*id, 0),
            content: format!("e{id}"),
        };
        Watched {
            watcher: watcher.to_owned(),
            events: ids.iter().map(event).collect(),
        }
    }

    #[test]
    fn gaps_duplicates_and_wrong_order_are_reported() {
        let all = |a: &[u64], b: &[u64]| check(&[watched("a", a), watched("b", b)]);
        assert!(all(&[1, 2, 5], &[2, 5, 9]).is_ok());
        assert!(all(&[], &[2, 5, 9]).is_ok());
        assert!(all(&[1, 5], &[2, 5, 9]).is_err());
        assert!(all(&[1, 2, 2, 5], &[2, 5]).is_err());
        assert!(all(&[1, 5, 2], &[2, 5]).is_err());
    }

    #[test]
    fn different_contents_of_one_event_are_reported() {
        let mut other = watched("b", &[1]);
        other.events[0].content = "something else".to_owned();
        assert!(check(&[watched("a", &[1]), other]).is_err());
    }
}
