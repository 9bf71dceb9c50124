//! Homes, their saves and their manifests in format 1.

use std::collections::BTreeMap;

use regent_types::{Revision, SaveId};

use super::input::{Former, Input, unknown};
use super::sessions::FormerNeeds;
use crate::record::{
    Home, OldCopy, Repository, RepositorySize, Save, SaveHistory, SaveJobs, SaveProfile, Saves,
};
use crate::store::codec::CodecError;
use crate::workloads::homes::saves::manifests::{Manifest, ManifestRecords};

impl Former for Manifest {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            id: input.same()?,
            version: input.same()?,
            records: input.former()?,
        })
    }
}

impl Former for ManifestRecords {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            home: input.former()?,
            saves: input.former()?,
            repositories: input.former()?,
        })
    }
}

impl Former for Home {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let value = Self {
            id: input.same()?,
            name: input.same()?,
            user: input.same()?,
            user_id: input.same()?,
            template: input.same()?,
            is_bound: input.same()?,
            has_changed_template: input.same()?,
            is_locked: input.same()?,
            files: input.same()?,
            storage: input.same()?,
            session: input.same()?,
            state: input.same()?,
            created_at: input.same()?,
            changed: input.same()?,
            lock_id: input.same()?,
            bytes: input.same()?,
            former_name: input.same()?,
            lost_owner: input.same()?,
            assignment: input.same()?,
            template_id: Revision(0),
        };
        input.end(value)
    }
}

impl Former for Repository {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let mut value = Self {
            id: input.same()?,
            mirrors: input.same()?,
            surplus: input.same()?,
            homes: input.same()?,
            head: input.same()?,
            size: RepositorySize {
                bytes: input.same()?,
                shared: 0,
            },
            is_damaged: input.same()?,
            delete_at: input.same()?,
            is_exposed: input.same()?,
            payer: input.same()?,
            base: None,
            used_bytes: 0,
        };
        value.used_bytes = value.size.bytes;
        input.end(value)
    }
}

impl Former for Saves {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let mut value = Self {
            id: input.same()?,
            writer: input.same()?,
            folder: input.same()?,
            is_abandoned: input.same()?,
            profile: input.former()?,
            history: input.former()?,
            requests: input.same()?,
            transfer: input.same()?,
            old_copies: BTreeMap::new(),
            jobs: SaveJobs::default(),
            recovered: None,
            changed: Revision(0),
        };
        for _ in 0..input.same::<u64>()? {
            let (agent, since) = input.same()?;
            let copy = read_old_copy(input, &value.history)?;
            value.old_copies.insert(agent, (since, copy));
        }
        value.jobs = input.former()?;
        value.recovered = input.same()?;
        value.changed = input.same()?;
        input.end(value)
    }
}

impl Former for SaveProfile {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            is_container: input.same()?,
            placement: input.former()?,
            needs: input.former::<FormerNeeds>()?.needs,
            rules: input.same()?,
        })
    }
}

impl Former for SaveJobs {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            based: input.same()?,
            started: input.same()?,
            origin: input.same()?,
            reader: input.same()?,
            is_behind: input.same()?,
            errors: input.same()?,
            progress: input.same()?,
        })
    }
}

impl Former for SaveHistory {
    fn read(input: &mut Input<'_>) -> Result<Self, CodecError> {
        let (repository, latest, exact, held) = input.same()?;
        let mut history = Self {
            repository,
            latest,
            exact,
            held: None,
            snapshots: input.same()?,
            automatic: input.same()?,
            former_writers: input.same()?,
            changing: input.same()?,
            fallback_note: input.same()?,
            skipped: String::new(),
            has_read_errors: false,
            notices: Vec::new(),
        };
        history.held = find_save(&history, held);
        Ok(history)
    }
}

fn read_old_copy(input: &mut Input<'_>, history: &SaveHistory) -> Result<OldCopy, CodecError> {
    Ok(match input.variant()? {
        0 => OldCopy::Partial(input.same()?),
        1 => OldCopy::Former {
            save: find_save(history, input.same()?),
            is_known: false,
        },
        2 => OldCopy::Unsaved {
            repository: input.same()?,
            base: None,
        },
        other => return Err(unknown("old copy", other)),
    })
}

/// Returns the save with an id. Without one, an old copy is rescued before it is deleted.
fn find_save(history: &SaveHistory, id: Option<SaveId>) -> Option<Save> {
    let id = id?;
    let named = history.named().map(|snapshot| &snapshot.save);
    let mut all = history.latest.iter().chain(&history.exact).chain(named);
    all.find(|save| save.id == id).cloned()
}
