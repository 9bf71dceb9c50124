//! Leases that an agent holds or waits for over its connection.
//!
//! For an agent without replicas, the gateway holds the agent's own lease, `agent/{id}`, and heartbeats renew
//! it. A replica campaigns for this lease and for any other lease with frames. The outcome of a campaign
//! (queued, granted or ended) is read from the applied state. The agent is notified of a grant immediately, but
//! may act on it only after its first keepalive is acknowledged.

use regent_state::operation::Resign;
use regent_state::record::{Lease, RenewedBy};
use regent_state::{AnyRecord, Applied, HAND_OUT_LEVEL, Operation, Outcome, Rejection, State};
use regent_types::frame::{
    LeaseCampaignFrame, LeaseGrantedFrame, LeaseKeepaliveFrame, LeaseLostFrame, LeaseObservedFrame,
    LeaseRefusedFrame, LeaseReleaseFrame, LeaseRenewedFrame, ServerFrame,
};
use regent_types::{CandidateId, Code, Epoch, FencingToken, LeaseName, Revision, Time};

use super::{CLOSE_TRY_LATER, Connection, ConnectionPhase, Effect};
use crate::gateway::report_queues::ReportSubject;
use crate::ids;
use crate::leases::keepalive::KeepaliveError;

/// Leases that one connection may hold or campaign for.
const MAX_LEASES: usize = 10_000;
/// Delay before an undecided campaign or a failed renewal is repeated.
const RETRY_MS: u64 = 500;

/// A campaign for a lease. The campaign for the agent's own lease stays while the lease is held.
#[derive(Debug)]
pub(super) struct Campaign {
    ttl_ms: u64,
    resume: Option<FencingToken>,
    grace_ms: Option<u64>,
    /// The proposal is in flight.
    in_flight: bool,
    /// Revision of the decision, which this node may not have applied yet.
    decided_at: Revision,
    /// Time of the next retry.
    retry_at: Option<u64>,
    /// Token of the grant that was sent to the agent.
    granted: Option<FencingToken>,
    /// Token of the current holder that was sent to the agent.
    observed: Option<FencingToken>,
}

/// A lease that the agent holds.
#[derive(Debug)]
pub(super) struct HeldLease {
    token: FencingToken,
    grace_ms: Option<u64>,
}

impl Connection {
    /// Returns the name of the agent's own lease. Its holder is the leading replica.
    pub(super) fn own_lease(&self) -> LeaseName {
        LeaseName::of_agent(&self.params.agent)
    }

    pub(super) fn is_replica(&self) -> bool {
        !self.params.replica.as_str().is_empty()
    }

    pub(super) fn on_keepalive(
        &mut self,
        keepalive: LeaseKeepaliveFrame,
        own: Option<FencingToken>,
        wall: Time,
        state: &State,
    ) {
        let LeaseKeepaliveFrame { name, token, seq } = keepalive;
        let granted = self.campaigns.get(&name).and_then(|campaign| campaign.granted);
        let is_own = name == self.own_lease() && (Some(token) == own || Some(token) == granted);
        // The grant may be so recent that this node has not applied it yet.
        let is_held = self.held.get(&name).is_some_and(|held| held.token == token);
        if is_own || is_held || self.owns(&name, state) {
            self.effects.push(Effect::Renew {
                name,
                token,
                seq: Some(seq),
            });
        } else {
            let reason = "this agent does not hold the lease under this token";
            self.send_lost(name, token, reason, wall);
        }
    }

    pub(super) fn on_campaign(&mut self, frame: LeaseCampaignFrame, epoch: Epoch, now: u64, wall: Time) {
        let LeaseCampaignFrame {
            name,
            ttl_ms,
            token: resume,
            release_on_disconnect,
        } = frame;
        let refusal = match name.agent() {
            Some(_) if name != self.own_lease() => {
                Some((Code::Forbidden, "this lease belongs to another agent"))
            }
            // The gateway holds the lease of an agent without replicas.
            Some(_) if !self.is_replica() => Some((
                Code::WrongState,
                "the node holds this lease for an agent without a replica name",
            )),
            Some(_) | None if self.campaigns.len() + self.held.len() >= MAX_LEASES => Some((
                Code::Busy,
                "this connection has too many leases; release some first",
            )),
            Some(_) | None => None,
        };
        if let Some((code, why)) = refusal {
            return self.send_refused(name, code, why.to_owned(), wall);
        }
        if self
            .campaigns
            .get(&name)
            .is_some_and(|campaign| campaign.in_flight)
        {
            return; // already proposed
        }
        self.held.remove(&name);
        let grace_ms = release_on_disconnect.map(|early| early.grace_ms);
        if name == self.own_lease() {
            self.own_grace_ms = grace_ms;
        }
        self.campaigns.insert(
            name.clone(),
            Campaign {
                ttl_ms,
                resume,
                grace_ms,
                in_flight: false,
                // A lease granted before this connection may belong to an earlier process of the replica, even
                // if this proposal stays undecided.
                decided_at: Revision(epoch.0),
                retry_at: Some(now),
                granted: None,
                observed: None,
            },
        );
        self.propose_campaign(&name, epoch);
    }

    fn propose_campaign(&mut self, name: &LeaseName, epoch: Epoch) {
        let candidate = self.candidate_id(name, epoch);
        let Some(campaign) = self.campaigns.get_mut(name) else {
            return;
        };
        campaign.in_flight = true;
        campaign.retry_at = None;
        self.effects.push(Effect::Campaign {
            name: name.clone(),
            candidate,
            ttl_ms: campaign.ttl_ms,
            resume: campaign.resume,
            epoch: (*name == self.own_lease()).then_some(epoch),
        });
    }

    /// Returns the candidate id of a campaign.
    ///
    /// For its own lease a replica keeps its place in the queue across connections. For other leases each
    /// connection is a separate candidate: a restarted process must not receive a lease under which its
    /// predecessor may still act.
    fn candidate_id(&self, name: &LeaseName, epoch: Epoch) -> CandidateId {
        match CandidateId::new(self.params.replica.as_str()) {
            Ok(id) if *name == self.own_lease() => id,
            _ => {
                // The first epoch of the socket, because a replica gets a new epoch when it takes over.
                let epoch = self.first_epoch.unwrap_or(epoch);
                ids::connection_candidate_id(&self.params.agent, &self.params.replica, epoch)
            }
        }
    }

    /// Handles the result of a campaign proposal.
    pub(in crate::gateway) fn on_campaign_result(
        &mut self,
        name: LeaseName,
        result: Result<(Revision, Applied), String>,
        now: u64,
        wall: Time,
    ) {
        let Some(campaign) = self.campaigns.get_mut(&name) else {
            return;
        };
        campaign.in_flight = false;
        match result {
            Ok((revision, Ok(Outcome::Record(AnyRecord::Lease(lease))))) => {
                campaign.decided_at = revision;
                self.send_grant(&lease, wall);
            }
            // Queued, or superseded by a newer connection of this replica, which closes this one once the state
            // is applied.
            Ok((revision, Ok(_) | Err(Rejection::Superseded))) => campaign.decided_at = revision,
            Ok((_, Err(rejection))) => {
                self.campaigns.remove(&name);
                let code = match &rejection {
                    Rejection::Invalid { .. } => Code::InvalidRequest,
                    Rejection::Busy(_) => Code::Busy,
                    Rejection::QuotaExceeded(_) => Code::QuotaExceeded,
                    Rejection::LeasesFrozen { .. } => Code::LeasesFrozen,
                    Rejection::Unauthenticated => Code::Unauthenticated,
                    Rejection::IdempotencyKeyReused | Rejection::WrongState(_) => Code::WrongState,
                    _ => Code::Forbidden,
                };
                self.send_refused(name, code, rejection.to_string(), wall);
            }
            Err(error) => {
                tracing::debug!(lease = %name, error, "lease campaign was not decided; retrying");
                campaign.retry_at = Some(now + RETRY_MS);
            }
        }
    }

    /// Compares the campaigns with the applied state and notifies the agent of changes.
    pub(super) fn on_leases(&mut self, state: &State, epoch: Epoch, now: u64, wall: Time) {
        let names: Vec<LeaseName> = self.campaigns.keys().cloned().collect();
        for name in names {
            let candidate = self.candidate_id(&name, epoch);
            let campaign = &self.campaigns[&name];
            if campaign.in_flight || state.revision() < campaign.decided_at {
                continue;
            }
            let lease = state.lease(&name).cloned();
            let granted_lease = lease
                .clone()
                .filter(|lease| self.is_granted_to_campaign(lease, &candidate));
            match (granted_lease, campaign.granted) {
                (Some(lease), granted) if granted != Some(lease.token) => self.send_grant(&lease, wall),
                (Some(_), _) => {}
                (None, Some(token)) => {
                    self.campaigns.remove(&name);
                    let reason = format!("the lease is no longer held under token {token}");
                    self.send_lost(name, token, &reason, wall);
                }
                (None, None) => {
                    let is_due = campaign.retry_at.is_some_and(|at| at <= now);
                    let is_queued = state.candidate(&name, &candidate).is_some();
                    if let Some(lease) = lease.filter(|lease| campaign.observed != Some(lease.token)) {
                        self.send_observed(&lease, wall);
                    }
                    // The candidate was removed from the queue or the proposal was never decided.
                    if is_due || (!is_queued && self.campaigns[&name].retry_at.is_none()) {
                        self.propose_campaign(&name, epoch);
                    }
                }
            }
        }
    }

    /// Returns whether the lease was granted to this campaign. A lease that the replica held before the
    /// campaign may belong to an earlier process, which may still act under it.
    fn is_granted_to_campaign(&self, lease: &Lease, candidate: &CandidateId) -> bool {
        let campaign = &self.campaigns[&lease.name];
        if campaign.granted == Some(lease.token) {
            return true;
        }
        match &lease.renewed_by {
            RenewedBy::Replica(replica) => {
                lease.name == self.own_lease()
                    && *replica == self.params.replica
                    && lease.token.0 > campaign.decided_at.0
            }
            RenewedBy::Candidacy(id, _) => id == candidate,
            RenewedBy::Holder | RenewedBy::Gateway(..) | RenewedBy::Revoked => false,
        }
    }

    fn send_grant(&mut self, lease: &Lease, wall: Time) {
        let name = lease.name.clone();
        let frame = ServerFrame::LeaseGranted(LeaseGrantedFrame {
            name: name.clone(),
            token: lease.token,
            ttl_ms: lease.ttl_ms,
        });
        self.send(&frame, wall);
        if name == self.own_lease() {
            if let Some(campaign) = self.campaigns.get_mut(&name) {
                campaign.granted = Some(lease.token);
            }
        } else if let Some(campaign) = self.campaigns.remove(&name) {
            // The next keepalive detects when this lease ends.
            let held = HeldLease {
                token: lease.token,
                grace_ms: campaign.grace_ms,
            };
            self.held.insert(name.clone(), held);
        }
        self.effects.push(Effect::CampaignEnded(name));
    }

    fn send_observed(&mut self, lease: &Lease, wall: Time) {
        let frame = ServerFrame::LeaseObserved(LeaseObservedFrame {
            name: lease.name.clone(),
            holder: lease.holder.clone(),
            token: lease.token,
        });
        self.send(&frame, wall);
        if let Some(campaign) = self.campaigns.get_mut(&lease.name) {
            campaign.observed = Some(lease.token);
        }
    }

    /// Records that the agent joined as the leading replica under a token that it already held.
    pub(super) fn resume_own_lease(&mut self, token: FencingToken) {
        let name = self.own_lease();
        let grace_ms = self.own_grace_ms;
        self.campaigns.insert(
            name,
            Campaign {
                ttl_ms: 0,
                resume: None,
                grace_ms,
                in_flight: false,
                decided_at: Revision(0),
                retry_at: None,
                granted: Some(token),
                observed: None,
            },
        );
    }

    pub(super) fn on_release(&mut self, frame: LeaseReleaseFrame, state: &State) {
        let LeaseReleaseFrame {
            name,
            token,
            reported,
        } = frame;
        if let ConnectionPhase::Joined {
            epoch, token: own, ..
        } = self.phase
            && reported
            && name == self.own_lease()
            && own == Some(token)
        {
            // The campaign stays, so the end of the lease in the applied state causes `lease_lost`.
            let agent = self.params.agent.clone();
            self.resignation = Some(if state.feature_level() >= HAND_OUT_LEVEL {
                Operation::Resign(Resign { agent, epoch })
            } else {
                Operation::ReleaseLease { name, token }
            });
            for held in self.interim.take_all() {
                let (subject, operation) = held.into_operation();
                self.report(subject, operation);
            }
            return self.resign_if_reported();
        }
        let own = name == self.own_lease()
            && self
                .campaigns
                .get(&name)
                .is_some_and(|campaign| campaign.granted == Some(token));
        if own || self.held.get(&name).is_some_and(|held| held.token == token) {
            self.campaigns.remove(&name);
            self.held.remove(&name);
        }
        self.effects.push(Effect::Release { name, token, own });
    }

    /// Proposes the release that waits for the reports before it. A report that has failed has closed the connection.
    pub(super) fn resign_if_reported(&mut self) {
        if self.reports.is_empty()
            && self.protocol().is_some()
            && let Some(operation) = self.resignation.take()
        {
            self.report(ReportSubject::Agent, operation);
        }
    }

    /// Returns the time of the next campaign retry.
    pub(super) fn next_campaign_retry(&self) -> Option<u64> {
        self.campaigns
            .values()
            .filter(|campaign| !campaign.in_flight)
            .filter_map(|campaign| campaign.retry_at)
            .min()
    }

    /// Returns the leases to release after a disconnect, with their tokens and grace periods in milliseconds.
    pub(in crate::gateway) fn releases_on_disconnect(&self) -> Vec<(LeaseName, FencingToken, u64)> {
        let own = self
            .campaigns
            .iter()
            .filter_map(|(name, campaign)| Some((name.clone(), campaign.granted?, campaign.grace_ms?)));
        let held = self
            .held
            .iter()
            .filter_map(|(name, held)| Some((name.clone(), held.token, held.grace_ms?)));
        own.chain(held).collect()
    }

    /// Renews the agent's own lease after any frame, at most twice per heartbeat interval.
    pub(super) fn renew_own(&mut self, token: Option<FencingToken>, now: u64) {
        // A replica renews its lease with keepalive frames: a heartbeat does not prove that it still leads.
        if self.is_replica() {
            return;
        }
        let Some(token) = token else {
            return;
        };
        let is_recent = self
            .renewed_at
            .is_some_and(|at| now < at + self.params.heartbeat_ms / 2);
        if !is_recent {
            self.start_renewal(token, now);
        }
    }

    /// Repeats a failed renewal of the agent's own lease if that is due. The next heartbeat could be too late.
    pub(super) fn retry_renewal(&mut self, token: Option<FencingToken>, now: u64) {
        if let (Some(token), Some(_)) = (token, self.renewal_retry_at.take_if(|at| now >= *at)) {
            self.start_renewal(token, now);
        }
    }

    fn start_renewal(&mut self, token: FencingToken, now: u64) {
        if self.renewal_in_flight {
            return;
        }
        self.renewal_in_flight = true;
        self.renewal_retry_at = None;
        self.renewed_at = Some(now);
        self.effects.push(Effect::Renew {
            name: self.own_lease(),
            token,
            seq: None,
        });
    }

    /// Handles the result of a renewal.
    pub(in crate::gateway) fn on_renewal_result(
        &mut self,
        name: &LeaseName,
        token: FencingToken,
        seq: Option<u64>,
        result: Result<u64, KeepaliveError>,
        wall: Time,
    ) {
        if seq.is_none() {
            self.renewal_in_flight = false;
        }
        let ConnectionPhase::Joined { token: own, .. } = self.phase else {
            return;
        };
        match result {
            Ok(ttl_ms) => {
                if let Some(seq) = seq {
                    let renewed = LeaseRenewedFrame {
                        name: name.clone(),
                        token,
                        ttl_ms,
                        seq,
                    };
                    self.send(&ServerFrame::LeaseRenewed(renewed), wall);
                }
            }
            Err(KeepaliveError::Lost)
                if !self.is_replica() && Some(token) == own && *name == self.own_lease() =>
            {
                self.close_ended(
                    CLOSE_TRY_LATER,
                    format!("lease {name} is no longer held under token {token}"),
                );
            }
            Err(KeepaliveError::Lost) => {
                self.forget(name, token);
                self.send_lost(
                    name.clone(),
                    token,
                    "the lease is not held under this token",
                    wall,
                );
            }
            // The next renewal may succeed. If none does, the quorum monitor disconnects the agents.
            Err(KeepaliveError::Unavailable(error)) => {
                if seq.is_none() {
                    self.renewal_retry_at = self.renewed_at.map(|at| at + RETRY_MS);
                }
                tracing::debug!(lease = %name, %error, "lease renewal was not confirmed");
            }
        }
    }

    /// Removes a lost lease, if it is still tracked under this token.
    fn forget(&mut self, name: &LeaseName, token: FencingToken) {
        if self.held.get(name).is_some_and(|held| held.token == token) {
            self.held.remove(name);
        }
        if self
            .campaigns
            .get(name)
            .is_some_and(|campaign| campaign.granted == Some(token))
        {
            self.campaigns.remove(name);
        }
    }

    pub(super) fn owns(&self, name: &LeaseName, state: &State) -> bool {
        let me = state.identity(&self.params.token, state.now());
        name.agent().is_none()
            && state
                .lease(name)
                .is_some_and(|lease| me.is_some_and(|me| lease.owner == me.principal))
    }

    fn send_lost(&mut self, name: LeaseName, token: FencingToken, reason: &str, wall: Time) {
        let frame = ServerFrame::LeaseLost(LeaseLostFrame {
            name,
            token: Some(token),
            reason: reason.to_owned(),
        });
        self.send(&frame, wall);
    }

    fn send_refused(&mut self, name: LeaseName, code: Code, detail: String, wall: Time) {
        self.effects.push(Effect::CampaignEnded(name.clone()));
        self.send(
            &ServerFrame::LeaseRefused(LeaseRefusedFrame { name, code, detail }),
            wall,
        );
    }
}
