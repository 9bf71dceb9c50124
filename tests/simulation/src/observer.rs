//! Checks the state of all nodes after every step, from outside.

use std::collections::BTreeMap;

use regent_history::{Violation, digest, monotonic};
use regent_state::State;

use crate::cluster::Cluster;
use crate::network::Host;

/// Name of the checker for nodes that exit unexpectedly.
pub const UNEXPECTED_EXIT: &str = "nodes do not exit unexpectedly";
/// Name of the checker for change sets that were installed without their parent.
pub const NO_GAPS: &str = "revisions have no gaps";

/// Number of entries after which the records of a node are compared again.
const TABLES_INTERVAL: u64 = 32;

/// Observations of all nodes.
#[derive(Default)]
pub struct Observer {
    /// First state at each log index, with the node that had it. The states of one node share most of their memory.
    states: BTreeMap<u64, (u64, State)>,
    /// Log time at each log index.
    times: BTreeMap<u64, u64>,
    /// Last applied index and term of each node. The first number is the start to which they belong.
    last: BTreeMap<Host, (u64, u64, u64)>,
    /// Number of times that two nodes were compared at the same index.
    pub compared: u64,
    /// Observed leaderships by term and node.
    pub leaderships: std::collections::BTreeSet<(u64, u64)>,
    /// Terms by log index. The entry at this index was written in this term or in a later one.
    terms: BTreeMap<u64, u64>,
    /// Term that each node had promised before its last start.
    promised: BTreeMap<Host, u64>,
}

impl Observer {
    /// Checks all nodes.
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn check(&mut self, cluster: &mut Cluster, now: u64) -> Result<(), Violation> {
        if let Some(why) = cluster.failures.pop() {
            return Err(Violation::new(UNEXPECTED_EXIT, why));
        }
        for host in 0..cluster.len() {
            let Some(node) = cluster.node(host) else {
                continue;
            };
            let id = node.id().0;
            let view = node.view();
            let leadership = *node.leadership().borrow();
            let index = view.applied_index;
            if let Some(own) = leadership.own
                && self.leaderships.insert((own.term, own.node.0))
            {
                // The leader has applied an entry of its own term.
                let known = self.terms.entry(index).or_default();
                *known = own.term.max(*known);
            }
            let start = cluster.members[host].starts;
            let (before, last, term) = self.last.get(&host).copied().unwrap_or_default();
            let (last, term) = if before == start {
                (last, term)
            } else {
                self.restarted(host, last);
                (0, 0)
            };
            if index == last && leadership.term == term {
                continue;
            }
            let seen = |what: u64| (id, now, what);
            monotonic::check("the applied index", &[seen(last), seen(index)])?;
            monotonic::check("the term", &[seen(term), seen(leadership.term)])?;
            // A node that has just started does not know its term yet.
            let promised = self.promised.get(&host).copied().unwrap_or_default();
            if leadership.term > 0 {
                monotonic::check(
                    "the term promised before the last start",
                    &[seen(promised), seen(leadership.term)],
                )?;
            }
            self.last.insert(host, (start, index, leadership.term));
            if index == 0 {
                continue;
            }
            // Comparing all records is slow. Do it after a start, which loads a snapshot, and from time to time.
            let reads_tables = last == 0 || index / TABLES_INTERVAL > last / TABLES_INTERVAL;
            self.compare(index, &view.state, id, reads_tables)?;
            self.check_gap(index)?;
            self.time(index, view.state.log_time(), id)?;
        }
        Ok(())
    }

    /// Compares a state with that of the first node at this index.
    fn compare(&mut self, index: u64, state: &State, node: u64, reads_tables: bool) -> Result<(), Violation> {
        let (other, known) = self.states.entry(index).or_insert_with(|| (node, state.clone()));
        self.compared += u64::from(*other != node);
        digest::check(&[(*other, index, known.digest()), (node, index, state.digest())])?;
        if reads_tables && !known.is_replica_of(state) {
            let what = format!("the nodes {other} and {node} have different records at index {index}");
            return Err(Violation::new(digest::CHECKER, what));
        }
        Ok(())
    }

    /// Checks that each revision up to the state at `index` has at least one entry of the log.
    fn check_gap(&self, index: u64) -> Result<(), Violation> {
        let states = self.states.range(..=index).rev();
        let mut revisions = states.map(|(index, (_, state))| (*index, state.revision().0));
        let (Some((_, revision)), Some((earlier_index, earlier))) = (revisions.next(), revisions.next())
        else {
            return Ok(());
        };
        if revision > earlier + (index - earlier_index) {
            let what =
                format!("index {earlier_index} has revision {earlier}, and index {index} has {revision}");
            return Err(Violation::new(NO_GAPS, what));
        }
        Ok(())
    }

    /// Records which term a restarted node must have promised: the highest term of the entries that it had applied.
    ///
    /// This can be lower than the term that the node reported. A node reports a term as soon as it receives it,
    /// which may be before its vote is synced. A power cut can then revert the term, and this is correct because no
    /// other node has relied on it. But a node appends an entry only after it has synced a vote for the term of the
    /// entry or a later one. The terms of applied entries must therefore survive every crash.
    fn restarted(&mut self, host: Host, index: u64) {
        let applied = self.terms.range(..=index).map(|(_, term)| *term).max();
        let promised = self.promised.entry(host).or_default();
        *promised = applied.unwrap_or_default().max(*promised);
    }

    /// Checks that log time is the same on all nodes at the same index, and that it never decreases.
    fn time(&mut self, index: u64, time: u64, node: u64) -> Result<(), Violation> {
        let before = self
            .times
            .range(..=index)
            .next_back()
            .map(|(at, time)| (*at, *time));
        let after = self.times.range(index..).next().map(|(at, time)| (*at, *time));
        let seen: Vec<(u64, u64, u64)> = before
            .into_iter()
            .chain([(index, time)])
            .chain(after)
            .map(|(at, time)| (0, at, time))
            .collect();
        monotonic::check(&format!("log time by index, reported by node {node},"), &seen)?;
        self.times.insert(index, time);
        Ok(())
    }
}
