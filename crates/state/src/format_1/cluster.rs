//! The cluster with its members, users, tokens, agents and leases in format 1.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::Revision;

use super::input::{Former, Input, unknown};
use crate::record::{
    Agent, ApiToken, Candidate, Capabilities, Capacity, Cluster, Connection, IdentityProvider, JoinScope,
    Lease, LeasePrefix, Member, ProviderAccount, Quota, Restored, SetByOperator, Store, Subject, Usage, User,
};
use crate::store::codec::CodecError;

impl Former for Cluster {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            feature_level: input.same()?,
            recovery_key: input.same()?,
            is_key_fetched: input.same()?,
            keyring: input.same()?,
            rotated_at: input.same()?,
            awaiting_keyring: input.same()?,
            browser_access: input.same()?,
            default_quota: input.former()?,
            budget: None,
        };
        input.end(value)
    }
}

impl Former for Restored {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            cluster: input.same()?,
            from: input.same()?,
            at: input.same()?,
            revision: input.same()?,
            state_revision: input.same()?,
            no_lease_before: input.same()?,
            base: input.same()?,
            awaited_stores: input.same()?,
            finished_stores: input.same()?,
            deleted_homes: input.same()?,
            awaits_confirmation: false,
        };
        input.end(value)
    }
}

impl Former for Member {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            name: input.same()?,
            incarnation: input.same()?,
            peer: input.same()?,
            http: input.same()?,
            admitted_by: input.same()?,
            since: input.same()?,
            removed_at: input.same()?,
            changed: input.same()?,
            store: input.former()?,
            store_replaced_at: input.same()?,
            leaves_until: input.same()?,
        };
        input.end(value)
    }
}

impl Former for Store {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            location: input.same()?,
            machine: input.same()?,
            is_full: input.same()?,
            is_checked: input.same()?,
            problem: input.same()?,
            manifest_error: input.same()?,
            unknown: input.same()?,
            disk: None,
        };
        input.end(value)
    }
}

impl Former for User {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            name: input.same()?,
            id: input.same()?,
            password_hash: input.same()?,
            role: input.same()?,
            groups: input.same()?,
            quota: input.former()?,
            used: input.former()?,
            created_at: input.same()?,
            changed: input.same()?,
            account: input.former()?,
        };
        input.end(value)
    }
}

impl Former for Quota {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            sessions: input.same()?,
            cpu: input.same()?,
            memory: input.same()?,
            disk: input.same()?,
            gpu: input.same()?,
        };
        input.end(value)
    }
}

impl Former for Usage {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            sessions: input.same()?,
            stopped: input.same()?,
            cpu: input.same()?,
            memory: input.same()?,
            gpu: input.same()?,
        };
        input.end(value)
    }
}

impl Former for ProviderAccount {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            provider: input.same()?,
            issuer: input.same()?,
            subject: input.same()?,
            claimed_name: input.same()?,
            display_name: input.same()?,
            quota: input.former()?,
            rules: input.same()?,
            granted_role: input.same()?,
            max_role: input.same()?,
            is_renamed: input.same()?,
        };
        input.end(value)
    }
}

impl Former for IdentityProvider {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            name: input.same()?,
            issuer: input.same()?,
            settings: input.same()?,
            client_secret: input.same()?,
            changed: input.same()?,
            device_client_secret: input.same()?,
            rules: input.same()?,
        };
        input.end(value)
    }
}

impl Former for ApiToken {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            hash: input.same()?,
            subject: input.former()?,
            description: input.same()?,
            login: input.same()?,
            made_by: input.same()?,
            created_at: input.same()?,
            expires_at: input.same()?,
            is_permanent: input.same()?,
            root_of: input.same()?,
            renewal_key: input.same()?,
            renewed_at: input.same()?,
            created_by: None,
            created: Revision(0),
        };
        input.end(value)
    }
}

impl Former for Subject {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(match input.variant()? {
            0 => Self::User(input.same()?),
            1 => Self::Agent(input.same()?),
            2 => Self::Join(input.former()?),
            other => return Err(unknown("subject", other)),
        })
    }
}

impl Former for JoinScope {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(match input.variant()? {
            0 => Self::Node,
            1 => Self::Agent {
                pattern: input.same()?,
                uses: 1,
                enrolment: None,
            },
            2 => Self::ReplacingNode(input.same()?),
            3 => Self::ReplacingAgent(input.same()?),
            4 => Self::Console,
            other => return Err(unknown("scope", other)),
        })
    }
}

impl Former for Agent {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            platform: input.same()?,
            region: input.same()?,
            capacity: input.former()?,
            allocated: input.former()?,
            labels: input.same()?,
            set_by_operator: input.former()?,
            allowed: input.same()?,
            metadata: input.same()?,
            scheduling: input.same()?,
            connections: input.former()?,
            leader: input.same()?,
            newest_ended: input.same()?,
            runtime_id: input.same()?,
            protocol: input.same()?,
            boot_id: input.same()?,
            offline_reason: input.same()?,
            offline_since: input.same()?,
            is_lost: input.same()?,
            is_silent: input.same()?,
            created_at: input.same()?,
            updated_at: input.same()?,
            changed: input.same()?,
            capabilities: input.former()?,
            problem: input.same()?,
            is_low_on_disk: input.same()?,
            missing: Some(input.same()?),
            is_shutting_down: input.same()?,
            senders: None,
            admitted_boot: None,
            copies: Vec::new(),
            disk: None,
            folder_ids: BTreeMap::new(),
            own_labels: BTreeMap::new(),
        };
        input.end(value)
    }
}

impl Former for Capacity {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            max_sessions: input.same()?,
            cpu: input.same()?,
            memory: input.same()?,
            gpu: input.same()?,
        };
        input.end(value)
    }
}

impl Former for SetByOperator {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            platform: input.same()?,
            region: input.same()?,
            labels: input.same()?,
            capacity: input.former()?,
        })
    }
}

impl Former for Connection {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            node: input.same()?,
            epoch: input.same()?,
            protocol: input.same()?,
            connected_at: input.same()?,
            stale_ms: input.same()?,
            token: input.same()?,
            address: String::new(),
            boot: None,
        };
        input.end(value)
    }
}

impl Former for Capabilities {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            isolation: input.same()?,
            // A missing list becomes empty. The agent reports its own when it registers again.
            runs: input.same::<Option<_>>()?.unwrap_or_default(),
            host_timeout: input.same()?,
            shared_storage: input.same()?,
            machine: input.same()?,
            folders: input.same()?,
        };
        input.end(value)
    }
}

impl Former for Lease {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            name: input.same()?,
            holder: input.same()?,
            owner: input.same()?,
            token: input.same()?,
            ttl_ms: input.same()?,
            granted_at: input.same()?,
            renewed_by: input.same()?,
        };
        input.end(value)
    }
}

impl Former for Candidate {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            lease: input.same()?,
            place: input.same()?,
            id: input.same()?,
            holder: input.same()?,
            owner: input.same()?,
            ttl_ms: input.same()?,
            since: input.same()?,
            at: input.same()?,
            connection: input.same()?,
        };
        input.end(value)
    }
}

impl Former for LeasePrefix {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            name: input.same()?,
            holders: input.same()?,
            changed: input.same()?,
            readers: BTreeSet::new(),
        };
        input.end(value)
    }
}
