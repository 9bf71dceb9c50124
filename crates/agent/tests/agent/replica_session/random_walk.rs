//! Random walk: sends random events to a replica's session, and compares its actions with an independent model.

use std::collections::{BTreeMap, BTreeSet};

use regent_agent::control::{Effect, key_of};
use regent_agent::execute::journal::RunKey;
use regent_client::guard::validity_ms;
use regent_runtime::Exit;
use regent_types::frame::{AgentFrame, CommandFrame, ServerFrame};
use regent_types::{FencingToken, StartId};

use super::{Replica, TTL, done, granted, lost, name, renewed, start, welcome};

/// Reproducible pseudo-random numbers.
struct Random(u64);

impl Random {
    /// Returns a number below `sides`. Algorithm: Steele, Lea and Flood, "Fast Splittable Pseudorandom Number
    /// Generators" (2014).
    fn below(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % sides
    }
}

/// Independent model of the rules, based only on sent and received frames.
#[derive(Default)]
struct Model {
    /// Time at which each keepalive was sent, by token and number.
    sent: BTreeMap<(u64, u64), u64>,
    /// End of each token's acknowledged lease.
    valid: BTreeMap<u64, u64>,
    /// Tokens that were reported as lost.
    lost: BTreeSet<u64>,
    /// Token in the last `hello`. `confirmed` is the token that the last `welcome` confirmed.
    offered: Option<u64>,
    confirmed: Option<u64>,
    taken: BTreeSet<u64>,
    begun: usize,
}

impl Model {
    fn may_act(&self, now: u64, token: u64) -> bool {
        self.confirmed == Some(token)
            && !self.lost.contains(&token)
            && self.taken.contains(&token)
            && self.taken.last() == Some(&token)
            && self.valid.get(&token).is_some_and(|&until| now < until)
    }

    fn check(&mut self, now: u64, effect: &Effect, step: &str) {
        match effect {
            Effect::Send(frame) => match &**frame {
                AgentFrame::Hello(hello) => {
                    self.offered = hello.leases.first().map(|lease| lease.token.0);
                    if let Some(token) = self.offered {
                        assert!(
                            self.taken.contains(&token),
                            "{step}: {token} is offered before it is taken over"
                        );
                        assert!(
                            !self.lost.contains(&token),
                            "{step}: {token} is offered after it was lost"
                        );
                    }
                }
                AgentFrame::LeaseKeepalive(keepalive) => {
                    let key = (keepalive.token.0, keepalive.seq);
                    assert!(
                        self.sent.insert(key, now).is_none(),
                        "{step}: {key:?} is sent twice"
                    );
                }
                AgentFrame::Complete(_) | AgentFrame::Status(_) | AgentFrame::Ack(_) => {
                    let token = self
                        .confirmed
                        .unwrap_or_else(|| panic!("{step}: {frame:?} by a standby"));
                    assert!(
                        !self.lost.contains(&token),
                        "{step}: {frame:?} after {token} was lost"
                    );
                    if !matches!(**frame, AgentFrame::Ack(_)) {
                        assert!(self.may_act(now, token), "{step}: {frame:?} at {now}");
                    }
                }
                _ => {}
            },
            Effect::Execute(command) => {
                assert!(self.may_act(now, command.token.0), "{step}: {command:?} at {now}");
                self.begun += 1;
            }
            _ => {}
        }
    }
}

#[test]
fn random_events_never_cause_actions_without_a_valid_guard() {
    let mut begun = 0;
    for seed in 0..400 {
        let (mut random, mut model) = (Random(seed), Model::default());
        let mut session = Replica::with_highest_token(0).0;
        let (mut now, mut next_token, mut held) = (0_u64, 1_u64, 0_u64);
        let (mut connected, mut hello_open) = (false, false);
        let (mut working, mut pending): (Vec<CommandFrame>, BTreeSet<u64>) = Default::default();
        for at in 0..200 {
            let action = random.below(14);
            let step = format!("seed {seed}, step {at}, action {action}");
            let seq = model
                .sent
                .keys()
                .filter(|(token, _)| *token == held)
                .map(|(_, seq)| *seq)
                .max();
            match action {
                0 if !connected => {
                    session.connected(now, &[]);
                    (connected, hello_open) = (true, true);
                    model.confirmed = None;
                }
                0 if random.below(6) == 0 => {
                    session.disconnected();
                    (connected, hello_open) = (false, false);
                    model.confirmed = None;
                }
                1 | 2 if hello_open => {
                    hello_open = false;
                    let confirms = model.offered.filter(|_| random.below(8) > 0);
                    model.confirmed = confirms.filter(|token| !model.lost.contains(token));
                    if confirms.is_none() {
                        model.lost.extend(model.offered);
                    }
                    session.frame(now, welcome(confirms));
                }
                3 if connected && model.confirmed.is_none() && held < next_token => {
                    held = next_token;
                    next_token += 1 + random.below(3);
                    session.frame(now, granted(held));
                }
                4..=6 if connected && held > 0 => {
                    // Acknowledges the newest keepalive or an older one, possibly again.
                    let Some(newest) = seq else { continue };
                    let seq = newest - random.below(3).min(newest - 1);
                    if let Some(&sent) = model.sent.get(&(held, seq)) {
                        let until = model.valid.entry(held).or_default();
                        *until = (*until).max(sent + validity_ms(TTL));
                    }
                    session.frame(now, renewed(held, seq));
                }
                7 if connected && random.below(5) == 0 => {
                    model.lost.insert(held);
                    model.confirmed = None;
                    next_token = next_token.max(held + 1);
                    session.frame(now, lost());
                }
                8 | 9 => {
                    if let Some(token) = pending.pop_first() {
                        model.taken.insert(token);
                        session.taken_over(now, FencingToken(token), &[], Vec::new());
                    }
                }
                10 | 11 if connected => {
                    let token = model.confirmed.unwrap_or(held);
                    let one = start(
                        &format!("c{}", random.below(30)),
                        &format!("s{}", random.below(4)),
                        token,
                    );
                    session.frame(now, ServerFrame::Command(one));
                }
                12 => {
                    if let Some(one) = working.pop() {
                        session.finished(now, &one, done());
                    }
                    session.exited(
                        now,
                        &name(&format!("s{}", random.below(4))),
                        StartId::new(1, at),
                        Exit::Code(0),
                        None,
                    );
                }
                _ => {
                    now += [10, 100, 300, 2_000][usize::try_from(random.below(4)).unwrap()];
                    session.record_traffic(now);
                    session.tick(now);
                }
            }
            while let Some(effect) = session.next_effect() {
                model.check(now, &effect, &step);
                match effect {
                    Effect::TakeOver(token) => drop(pending.insert(token.0)),
                    Effect::Execute(command) => {
                        let key: RunKey = key_of(&command);
                        assert!(
                            working.iter().all(|one| key_of(one) != key),
                            "{step}: begun twice"
                        );
                        working.push(*command);
                    }
                    Effect::Reconnect(_) => {
                        (connected, hello_open) = (false, false);
                        model.confirmed = None;
                    }
                    Effect::Send(frame) if matches!(*frame, AgentFrame::Hello(_)) => {
                        hello_open = true;
                    }
                    _ => {}
                }
            }
            if let Some((token, until)) = session.lease_validity() {
                assert!(
                    !model.lost.contains(&token.0),
                    "{step}: valid lease for a lost token"
                );
                assert!(until <= model.valid.get(&token.0).copied().unwrap_or(0), "{step}");
            }
        }
        begun += model.begun;
    }
    assert!(begun > 500, "the random walk started too few commands: {begun}");
}
