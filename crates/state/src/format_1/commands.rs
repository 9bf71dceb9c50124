//! Commands in format 1.

use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::{UserId, UserName};

use super::input::{Former, Input, unknown};
use crate::record::{Command, CustomPayload, Execution, Payload};
use crate::store::codec::CodecError;

impl Former for Command {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            seq: input.same()?,
            agent: input.same()?,
            session: input.same()?,
            start: input.same()?,
            generation: input.same()?,
            action: input.same()?,
            payload: input.former()?,
            state: input.same()?,
            run: input.same()?,
            attempts: input.same()?,
            unanswered: input.same()?,
            automatic_runs: input.same()?,
            last_error: input.same()?,
            expires_at: input.same()?,
            created_at: input.same()?,
            sent_at: input.same()?,
            acknowledged_at: input.same()?,
            changed: input.same()?,
        };
        input.end(value)
    }
}

impl Former for Payload {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(match input.variant()? {
            0 => Self::None,
            1 => custom(input.same()?),
            2 => Self::CreateHome(input.same()?),
            3 => Self::UseHome(input.same()?),
            4 => Self::RemoveHome(input.same()?),
            other => return Err(unknown("payload", other)),
        })
    }
}

/// Returns the payload of a custom command. Its sender was not recorded, and no user has this id, so only operators see it.
fn custom(json: ArcStr) -> Payload {
    Payload::Custom(Arc::new(CustomPayload {
        json,
        sender: UserName::new("unknown").expect("it is a valid user name"),
        sender_id: UserId(0),
        execution: Execution::default(),
        rollout: None,
    }))
}
