//! Leadership of one agent replica, as a pure state machine.
//!
//! A replica campaigns for the lease `agent/ID` and stands by until it is promoted. A grant alone does not
//! allow it to act. First, the node must acknowledge a keepalive under the new token, which makes the
//! [`LeaseGuard`] valid: the local deadline until which the replica certainly holds the lease. Then the replica
//! takes over ([`LeadershipEffect::TakeOver`]), sends `hello` with the token, and leads once the node answers with
//! `welcome`. Invariants:
//!
//! - A replica acts only while it leads **and** its guard is valid. An expired guard can become valid again
//!   under the same token, a lost token cannot.
//! - `hello` contains a token only after the takeover under it is complete. If the connection breaks earlier,
//!   the next campaign resumes the token and the replica takes over again.
//! - A granted token older than the highest seen is released, because the node that granted it lags behind. A
//!   token that equals the highest seen, but is not held by this process, belongs to an earlier process of
//!   this replica. It is neither used nor released.

use std::collections::VecDeque;
use std::time::Duration;

use regent_client::Backoff;
use regent_client::guard::LeaseGuard;
use regent_types::frame::{
    AgentFrame, HeldLease, LeaseCampaignFrame, LeaseGrantedFrame, LeaseKeepaliveFrame, LeaseLostFrame,
    LeaseObservedFrame, LeaseRefusedFrame, LeaseReleaseFrame, LeaseRenewedFrame, ReleaseOnDisconnect,
};
use regent_types::{FencingToken, LeaseName, ReplicaName};

use crate::clock::Millis;

/// Timeout of a campaign. Equals the node's deadline for a write.
const CAMPAIGN_TIMEOUT: Millis = 10_000;
/// Upper bound of the first delay after a rejected campaign.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Upper bound of later delays. The reasons for a rejection usually last until a failover or until an
/// operator acts.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// A leading replica leaves a node that does not answer within this fraction of the TTL. With the interval of keepalives,
/// more than half of the TTL remains to reach another node.
const PATIENCE_PER_TTL: u64 = 4;

/// Replica name and lease settings of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidacy {
    /// Name of the replica.
    pub replica: ReplicaName,
    /// Lease that the replicas of the agent compete for.
    pub lease: LeaseName,
    /// Requested TTL of the lease, in milliseconds.
    pub ttl_ms: u64,
    /// Grace period after which the lease is released when the connection is lost. `None` waits for the TTL.
    pub release_on_disconnect: Option<ReleaseOnDisconnect>,
}

/// Action that the controller must carry out.
#[derive(Debug, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "most effects are frames, and few are queued"
)]
pub(crate) enum LeadershipEffect {
    Send(AgentFrame),
    /// Raise the fence, list the sessions, recover the journal, then call [`Leadership::taken_over`].
    TakeOver(FencingToken),
    /// The replica may act now. Send deferred reports and start queued commands.
    Resume,
    /// The token is lost. Drop everything that was queued under it.
    StandBy,
}

/// Progress of a grant, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Granted over an earlier connection. The current one must confirm it.
    Resuming,
    /// Granted, but no keepalive is acknowledged yet.
    Granted,
    /// The takeover is running.
    TakingOver,
    /// The takeover is complete. `hello` contains the token.
    TakenOver,
    /// Confirmed by `welcome`.
    Leading,
}

#[derive(Debug)]
struct HeldToken {
    token: FencingToken,
    guard: LeaseGuard,
    stage: Stage,
    /// Set once the expiry of the guard is logged, to log it only once.
    expiry_logged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Campaign {
    /// No campaign is needed.
    Idle,
    /// Waits until this time before the next campaign.
    Due(Millis),
    /// Sent at this time, not answered.
    Sent(Millis),
    /// Queued as a candidate. The node keeps the place in the queue.
    Queued,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkState {
    /// No connection, or `hello` is not answered.
    Down,
    /// `hello` is answered.
    Up,
    /// The `hello` that contains the token is not answered.
    AwaitingWelcome,
}

/// State machine of one replica's leadership.
#[derive(Debug)]
pub(crate) struct Leadership {
    candidacy: Candidacy,
    held: Option<HeldToken>,
    campaign: Campaign,
    link: LinkState,
    observed_token: Option<FencingToken>,
    backoff: Backoff,
    /// Set before the agent exits. The replica does not campaign after that.
    shutting_down: bool,
    effects: VecDeque<LeadershipEffect>,
}

impl Leadership {
    /// Creates a standby without a connection.
    pub(crate) fn new(candidacy: Candidacy) -> Self {
        Self {
            candidacy,
            held: None,
            campaign: Campaign::Idle,
            link: LinkState::Down,
            observed_token: None,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            shutting_down: false,
            effects: VecDeque::new(),
        }
    }

    /// Returns the next action to carry out.
    pub(crate) fn next_effect(&mut self) -> Option<LeadershipEffect> {
        self.effects.pop_front()
    }

    pub(crate) fn replica(&self) -> &ReplicaName {
        &self.candidacy.replica
    }

    /// Returns the lease to report in `hello`, if the replica holds one.
    pub(crate) fn held_leases(&self) -> Vec<HeldLease> {
        let held = self.taken_over_token().map(|token| HeldLease {
            name: self.candidacy.lease.clone(),
            token,
            release_on_disconnect: self.candidacy.release_on_disconnect,
        });
        held.into_iter().collect()
    }

    /// Returns the held token if the takeover under it is complete.
    pub(crate) fn taken_over_token(&self) -> Option<FencingToken> {
        let held = self.held.as_ref();
        held.filter(|held| held.stage >= Stage::TakenOver)
            .map(|held| held.token)
    }

    /// Returns the token if the replica leads. Commands must carry it.
    pub(crate) fn leading_token(&self) -> Option<FencingToken> {
        let held = self.held.as_ref();
        held.filter(|held| held.stage == Stage::Leading)
            .map(|held| held.token)
    }

    /// Returns whether the replica leads and its guard is valid.
    pub(crate) fn may_act(&self, now: Millis) -> bool {
        let held = self.held.as_ref();
        held.is_some_and(|held| held.stage == Stage::Leading && held.guard.is_valid(now))
    }

    /// Returns the token under which the replica may act, and until when. A lost connection does not change
    /// it.
    pub(crate) fn lease_validity(&self) -> Option<(FencingToken, Millis)> {
        let held = self.held.as_ref();
        held.filter(|held| held.stage >= Stage::TakenOver)
            .map(|held| (held.token, held.guard.valid_until()))
    }

    /// Returns whether the replica holds a token, even if it does not lead yet.
    pub(crate) fn has_token(&self) -> bool {
        self.held.is_some()
    }

    /// Returns the longest time that the replica may wait for one node, or `None` if it has no lease to lose.
    pub(crate) fn patience(&self) -> Option<Millis> {
        let held = self.held.as_ref();
        held.map(|held| held.guard.ttl_ms() / PATIENCE_PER_TTL)
    }

    /// Handles `welcome`. `token` is the lease that the node confirms.
    pub(crate) fn welcomed(&mut self, now: Millis, token: Option<FencingToken>) {
        self.link = LinkState::Up;
        match &mut self.held {
            Some(held) if held.stage >= Stage::TakenOver && token == Some(held.token) => {
                held.stage = Stage::Leading;
                let valid = held.guard.is_valid(now);
                tracing::info!(token = %held.token, valid, "leading");
                self.keepalive(now);
                if valid {
                    self.effects.push_back(LeadershipEffect::Resume);
                }
            }
            Some(held) if held.stage >= Stage::TakenOver => {
                self.lose_lease("the control plane no longer confirms the lease");
                self.campaign = Campaign::Due(now);
            }
            Some(held) if held.stage == Stage::Resuming => self.campaign = Campaign::Due(now),
            // A newer grant arrived while the `hello` with the previous token was not answered.
            Some(_) => self.start_takeover(now),
            None => self.campaign = Campaign::Due(now),
        }
    }

    /// Handles a lost connection. The token and its guard stay valid.
    pub(crate) fn disconnected(&mut self) {
        self.link = LinkState::Down;
        self.campaign = Campaign::Idle;
        if let Some(held) = &mut self.held {
            held.stage = match held.stage {
                Stage::Resuming | Stage::Granted | Stage::TakingOver => Stage::Resuming,
                Stage::TakenOver | Stage::Leading => Stage::TakenOver,
            };
        }
    }

    /// Handles a grant. `highest` is the highest fencing token seen.
    pub(crate) fn granted(&mut self, now: Millis, grant: &LeaseGrantedFrame, highest: FencingToken) {
        if !self.is_own_lease(&grant.name) {
            return;
        }
        match &self.held {
            Some(held) if held.token == grant.token => self.confirm_resumed(now),
            Some(held) if held.token > grant.token => {
                tracing::debug!(token = %grant.token, "ignored grant older than the held one");
            }
            Some(_) | None if self.shutting_down => self.send_release(grant.token),
            // Not released, because that process may be suspended and its guard may still be valid.
            None if grant.token == highest => {
                let delay_ms = self.schedule_campaign(now);
                tracing::warn!(token = %grant.token, delay_ms, "an earlier process of this replica holds the lease; waiting for its expiry");
            }
            Some(_) | None if grant.token < highest => {
                tracing::warn!(token = %grant.token, %highest, "released outdated grant: the node lags behind");
                self.send_release(grant.token);
                if self.held.is_none() {
                    self.schedule_campaign(now);
                }
            }
            Some(_) | None => {
                if self.held.is_some() {
                    self.lose_lease("replaced by a newer grant");
                }
                tracing::info!(token = %grant.token, ttl_ms = grant.ttl_ms, "promoted");
                self.held = Some(HeldToken {
                    token: grant.token,
                    guard: LeaseGuard::new(grant.ttl_ms),
                    stage: Stage::Granted,
                    expiry_logged: false,
                });
                self.campaign = Campaign::Idle;
                self.backoff.reset();
                self.keepalive(now);
            }
        }
    }

    /// Handles the notice that a replica holds the lease.
    pub(crate) fn observed(&mut self, now: Millis, seen: &LeaseObservedFrame) {
        if !self.is_own_lease(&seen.name) {
            return;
        }
        match &self.held {
            Some(held) if held.token == seen.token => return self.confirm_resumed(now),
            // The notice is older than the grant.
            Some(held) if held.token > seen.token => return,
            Some(_) => {
                self.lose_lease("another replica leads");
                self.campaign = Campaign::Due(now);
            }
            None => {
                if let Campaign::Sent(_) = self.campaign {
                    self.campaign = Campaign::Queued;
                    self.backoff.reset();
                }
            }
        }
        if self.observed_token.replace(seen.token) != Some(seen.token) {
            tracing::info!(holder = seen.holder, token = %seen.token, "standing by");
        }
    }

    /// Handles a rejected campaign.
    pub(crate) fn refused(&mut self, now: Millis, refusal: &LeaseRefusedFrame) {
        if !self.is_own_lease(&refusal.name) {
            return;
        }
        match &self.held {
            Some(held) if held.stage > Stage::Resuming => {
                tracing::debug!(code = ?refusal.code, "ignored rejection of an earlier campaign");
                return;
            }
            // Temporary errors (429 and 5xx) do not mean that the token is lost.
            Some(_) if !matches!(refusal.code.status(), 429 | 500..) => {
                self.lose_lease("the lease cannot be resumed");
            }
            Some(_) | None => {}
        }
        let delay_ms = self.schedule_campaign(now);
        tracing::warn!(code = ?refusal.code, reason = refusal.detail, delay_ms, "campaign rejected; retrying");
    }

    /// Handles an acknowledged keepalive.
    pub(crate) fn renewed(&mut self, now: Millis, renewal: &LeaseRenewedFrame) {
        if !self.is_own_lease(&renewal.name) {
            return;
        }
        let could_act = self.may_act(now);
        match &mut self.held {
            Some(held) if held.token == renewal.token => {
                held.guard.record_ack(renewal.seq, renewal.ttl_ms);
                if held.expiry_logged && held.guard.is_valid(now) {
                    held.expiry_logged = false;
                    tracing::info!(token = %held.token, "lease guard is valid again");
                }
            }
            Some(_) | None => {
                tracing::debug!(token = %renewal.token, "ignored renewal of another token");
                return;
            }
        }
        if !could_act && self.may_act(now) {
            self.effects.push_back(LeadershipEffect::Resume);
        }
        self.start_takeover(now);
    }

    /// Handles the loss of the lease or of the place in the queue.
    pub(crate) fn lost(&mut self, now: Millis, loss: &LeaseLostFrame) {
        if !self.is_own_lease(&loss.name) {
            return;
        }
        let newer = |held: &HeldToken| loss.token.is_some_and(|lost| lost != held.token);
        if self.held.as_ref().is_some_and(newer) {
            tracing::debug!(reason = loss.reason, "ignored loss of an earlier token");
            return;
        }
        if self.held.is_some() {
            self.lose_lease(&loss.reason);
            self.campaign = Campaign::Due(now);
        } else {
            self.schedule_campaign(now);
        }
    }

    /// Completes the takeover under this token. Returns whether the controller must send `hello` with it, or
    /// `false` if the takeover is outdated.
    pub(crate) fn taken_over(&mut self, token: FencingToken) -> bool {
        match &mut self.held {
            Some(held) if held.token == token && held.stage == Stage::TakingOver => {
                held.stage = Stage::TakenOver;
                self.link = LinkState::AwaitingWelcome;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Handles a failed takeover: releases the lease, so that another replica can try.
    pub(crate) fn takeover_failed(&mut self, now: Millis, token: FencingToken, reason: &str) {
        match &self.held {
            Some(held) if held.token == token && held.stage == Stage::TakingOver => {
                tracing::error!(%token, reason, "failed to take over; releasing the lease");
                self.release();
                self.effects.push_back(LeadershipEffect::StandBy);
                self.schedule_campaign(now);
            }
            Some(_) | None => {}
        }
    }

    /// Sends due keepalives and campaigns. Must also be called after every other event.
    pub(crate) fn tick(&mut self, now: Millis) {
        if let Some(held) = &mut self.held {
            if !held.expiry_logged && held.guard.valid_until() > 0 && !held.guard.is_valid(now) {
                held.expiry_logged = true;
                tracing::warn!(token = %held.token, "lease guard expired; pausing commands until the lease is renewed");
            }
            if held.stage > Stage::Resuming
                && self.link != LinkState::Down
                && now >= held.guard.next_keepalive()
            {
                self.keepalive(now);
            }
        }
        if self.may_campaign() && self.campaign_due_at().is_some_and(|at| now >= at) {
            self.campaign = Campaign::Sent(now);
            let token = self.held.as_ref().map(|held| held.token);
            self.effects
                .push_back(LeadershipEffect::Send(AgentFrame::LeaseCampaign(
                    LeaseCampaignFrame {
                        name: self.candidacy.lease.clone(),
                        ttl_ms: self.candidacy.ttl_ms,
                        token,
                        release_on_disconnect: self.candidacy.release_on_disconnect,
                    },
                )));
        }
    }

    /// Returns the latest time for the next call of [`Leadership::tick`].
    pub(crate) fn next_tick(&self) -> Option<Millis> {
        let held = self.held.as_ref();
        let lapse = held
            .filter(|held| !held.expiry_logged && held.guard.valid_until() > 0)
            .map(|held| held.guard.valid_until());
        let keepalive = held
            .filter(|held| held.stage > Stage::Resuming && self.link != LinkState::Down)
            .map(|held| held.guard.next_keepalive());
        let campaign = if self.may_campaign() {
            self.campaign_due_at()
        } else {
            None
        };
        [lapse, keepalive, campaign].into_iter().flatten().min()
    }

    /// Stops campaigning before the agent exits. Keeps a held lease until [`Leadership::release`].
    pub(crate) fn prepare_shutdown(&mut self) {
        self.shutting_down = true;
        self.campaign = Campaign::Idle;
    }

    /// Releases the held lease, so that another replica can lead immediately.
    pub(crate) fn release(&mut self) {
        if let Some(held) = self.held.take()
            && self.link != LinkState::Down
        {
            tracing::info!(token = %held.token, "releasing the lease");
            self.send_release(held.token);
        }
    }

    fn send_release(&mut self, token: FencingToken) {
        let frame = AgentFrame::LeaseRelease(self.lease_token(token));
        self.effects.push_back(LeadershipEffect::Send(frame));
    }

    /// Confirms a grant from an earlier connection.
    fn confirm_resumed(&mut self, now: Millis) {
        if let Some(held) = &mut self.held
            && held.stage == Stage::Resuming
        {
            held.stage = Stage::Granted;
            self.campaign = Campaign::Idle;
            self.backoff.reset();
            self.keepalive(now);
        }
    }

    /// Starts the takeover once the guard is valid. Waits while a `hello` is unanswered, because its
    /// `welcome` could be mistaken for the answer to the next `hello`.
    fn start_takeover(&mut self, now: Millis) {
        if let Some(held) = &mut self.held
            && held.stage == Stage::Granted
            && held.guard.is_valid(now)
            && self.link == LinkState::Up
        {
            held.stage = Stage::TakingOver;
            self.effects.push_back(LeadershipEffect::TakeOver(held.token));
        }
    }

    fn keepalive(&mut self, now: Millis) {
        let Some(held) = &mut self.held else { return };
        // The guard counts from the time before the frame is sent.
        let seq = held.guard.record_sent(now);
        let frame = LeaseKeepaliveFrame {
            name: self.candidacy.lease.clone(),
            token: held.token,
            seq,
        };
        self.effects
            .push_back(LeadershipEffect::Send(AgentFrame::LeaseKeepalive(frame)));
    }

    fn lose_lease(&mut self, reason: &str) {
        if let Some(mut held) = self.held.take() {
            held.guard.lost();
            tracing::warn!(token = %held.token, reason, "lost the lease; standing by");
            self.effects.push_back(LeadershipEffect::StandBy);
        }
    }

    /// Schedules the next campaign. Returns the delay in milliseconds.
    fn schedule_campaign(&mut self, now: Millis) -> Millis {
        // Full jitter may return zero. A rejected campaign must not be repeated immediately.
        let delay_ms = u64::try_from(self.backoff.next_delay().as_millis())
            .unwrap_or(u64::MAX)
            .max(1);
        self.campaign = Campaign::Due(now.saturating_add(delay_ms));
        delay_ms
    }

    fn campaign_due_at(&self) -> Option<Millis> {
        match self.campaign {
            Campaign::Idle | Campaign::Queued => None,
            Campaign::Due(at) => Some(at),
            Campaign::Sent(at) => Some(at + CAMPAIGN_TIMEOUT),
        }
    }

    /// Returns whether a campaign can be sent. Not while a `hello` is unanswered: it restarts the session on
    /// the connection, which would discard the campaign.
    fn may_campaign(&self) -> bool {
        self.link == LinkState::Up && !self.shutting_down
    }

    fn is_own_lease(&self, name: &LeaseName) -> bool {
        if *name != self.candidacy.lease {
            tracing::debug!(lease = %name, "ignored frame about another lease");
        }
        *name == self.candidacy.lease
    }

    fn lease_token(&self, token: FencingToken) -> LeaseReleaseFrame {
        LeaseReleaseFrame {
            name: self.candidacy.lease.clone(),
            token,
            reported: false,
        }
    }
}
