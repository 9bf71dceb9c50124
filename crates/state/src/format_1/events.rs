//! Events in format 1, and the numbers of their kinds and of the tables.

use super::input::{Former, Input, unknown};
use crate::event::Event;
use crate::store::codec::CodecError;
use crate::store::tables::{AnyRecord, EventKind};

impl Former for Event {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            kind: input.former()?,
            at: input.same()?,
            record: input.former()?,
            actor: input.same()?,
            reason: input.same()?,
            token: None,
        })
    }
}

impl Former for EventKind {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let position = input.variant()?;
        Ok(match position {
            0..=24 | 35..=68 => Self::ALL[position as usize],
            // `token.replaced` was inserted before these.
            25..=33 => Self::ALL[position as usize + 1],
            // `member.promotion_requested` no longer exists.
            34 => Self::MemberUpdated,
            other => return Err(unknown("kind of event", other)),
        })
    }
}

impl Former for AnyRecord {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(match input.variant()? {
            0 => Self::Cluster(input.former()?),
            1 => Self::Restored(input.former()?),
            2 => Self::Member(input.former()?),
            3 => Self::User(input.former()?),
            4 => Self::Token(input.former()?),
            5 => Self::Template(input.former()?),
            6 => Self::Agent(input.former()?),
            7 => Self::Session(input.former()?),
            8 => Self::Command(input.former()?),
            9 => Self::Lease(input.former()?),
            10 => Self::Candidate(input.former()?),
            11 => Self::LeasePrefix(input.former()?),
            12 => Self::Provider(input.former()?),
            13 => Self::Home(input.former()?),
            14 => Self::Saves(input.former()?),
            15 => Self::Repository(input.former()?),
            other => return Err(unknown("table", other)),
        })
    }
}
