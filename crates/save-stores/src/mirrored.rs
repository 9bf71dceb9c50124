//! Reads and writes the files of a repository in all stores that have it.
//!
//! Invariant: a write promises nothing about any one store. A save counts only for the stores that [`Mirrored::confirm`] it.

use bytes::Bytes;
use futures::future::join_all;
use regent_node::replica::Node;
use regent_state::State;
use regent_state::operation::Upload;
use regent_state::record::{Repository, RepositorySize};
use regent_types::id::{FileHash, FileName};
use regent_types::save::list::FileList;
use regent_types::{RepositoryId, SaveId, StoreId};

use crate::remote;
use crate::store::{FileAction, FileRequest, HomeStore, Range, StoreError};

/// A repository, as this node reaches it.
pub(crate) struct Mirrored<'a> {
    node: &'a Node,
    own: Option<&'a HomeStore>,
    repository: &'a Repository,
    /// Stores that the log lists as online, the best source first.
    online: Vec<&'a StoreId>,
    /// Stores that have failed. One that refuses writes may still answer reads.
    offline: Vec<&'a StoreId>,
    /// Stores that were found to lack a file although they count as complete.
    pub(crate) damaged: Vec<&'a StoreId>,
}

impl<'a> Mirrored<'a> {
    pub(crate) fn new(
        node: &'a Node,
        own: Option<&'a HomeStore>,
        state: &State,
        repository: &'a Repository,
    ) -> Self {
        let mut stores: Vec<_> = repository.mirrors.keys().collect();
        stores.sort_by_cached_key(|store| {
            (
                !is_complete(repository, store),
                !own.is_some_and(|own| own.has_id(store)),
            )
        });
        let (online, offline) = stores
            .into_iter()
            .partition(|store| state.online_store(store).is_some());
        Self {
            node,
            own,
            repository,
            online,
            offline,
            damaged: Vec::new(),
        }
    }

    /// Adds a file to all stores. Succeeds if a complete one has taken it.
    pub(crate) async fn add(&self, name: &FileName, content: &Bytes) -> Result<(), StoreError> {
        self.ask_all(name, &FileAction::Put, content).await.map(drop)
    }

    /// Lets all stores add a file of the base. `Damaged` means that each online store lacks it.
    pub(crate) async fn take(&self, name: &FileName, base: &RepositoryId) -> Result<(), StoreError> {
        let requests = self
            .online
            .iter()
            .map(|store| self.ask(store, name, FileAction::Take(base.clone()), Bytes::new()));
        let results = join_all(requests).await;
        if results.iter().any(Result::is_ok) {
            return Ok(());
        }
        let errors = results.into_iter().filter_map(Result::err);
        let least_final = errors.min_by_key(|error| *error == StoreError::Damaged);
        Err(least_final.unwrap_or(StoreError::Unreachable))
    }

    /// Returns the size in the first complete store that answers. With `stores`, only those are asked.
    pub(crate) async fn measure(&self, stores: Option<&[StoreId]>) -> Option<RepositorySize> {
        for &store in &self.online {
            if is_complete(self.repository, store)
                && stores.is_none_or(|stores| stores.contains(store))
                && let Ok(size) = self
                    .ask(store, &FileName::config(), FileAction::Measure, Bytes::new())
                    .await
            {
                return serde_json::from_slice(&size).ok();
            }
        }
        None
    }

    /// Asks all stores whether they have the files of a new save. Fails unless a complete one has, and the list names the
    /// snapshot of that save. Lists without one could otherwise push all real saves out of the history.
    pub(crate) async fn confirm(&mut self, list: FileName, save: &SaveId) -> Result<Upload, StoreError> {
        let previous = self.repository.head.list.clone();
        let stores = self
            .ask_all(&list, &FileAction::Confirm(previous.clone()), &Bytes::new())
            .await?;
        let hash = list.content_hash().ok_or(StoreError::Damaged)?;
        let files = FileList::parse(&self.read_intact(&list, None, &hash).await?);
        let snapshot = format!("snapshots/{save}");
        if !files.is_some_and(|FileList(files)| files.keys().any(|name| name.as_str() == snapshot)) {
            return Err(StoreError::Damaged);
        }
        Ok(Upload {
            list,
            previous,
            stores,
        })
    }

    /// Reads a file for a helper. The result is empty if the file does not exist.
    ///
    /// If no store has it intact, this returns a damaged one. The helper checks each chunk, and most are still good.
    pub(crate) async fn read(&mut self, name: &FileName, range: Option<Range>) -> Result<Bytes, StoreError> {
        if self.repository.mirrors.len() > 1
            && let Some(hash) = self.listed_hash(name).await
        {
            match self.read_intact(name, range, &hash).await {
                Err(StoreError::Damaged) => {}
                result => return result,
            }
        }
        let mut result = Err(StoreError::Unreachable);
        let furthest = self.repository.mirrors.values().map(|mirror| &mirror.head).max();
        for store in self.online.iter().chain(&self.offline) {
            let action = FileAction::Get { range, hash: None };
            match self.ask(store, name, action, Bytes::new()).await {
                Ok(content) if !content.is_empty() => return Ok(content),
                // A mirror that is behind does not know whether the file exists.
                Ok(_) if Some(&self.repository.mirrors[*store].head) < furthest => {}
                other => result = result.or(other),
            }
        }
        result
    }

    /// Reads a file from the first store in which it has this hash. `Damaged` means that all online stores have answered.
    pub(crate) async fn read_intact(
        &mut self,
        name: &FileName,
        range: Option<Range>,
        hash: &FileHash,
    ) -> Result<Bytes, StoreError> {
        let mut failure = StoreError::Damaged;
        let mut lacking = Vec::new();
        for &store in self.online.iter().chain(&self.offline) {
            let action = FileAction::Get {
                range,
                hash: Some(hash.clone()),
            };
            match self.ask(store, name, action, Bytes::new()).await {
                Ok(content) => {
                    // Only now is it certain that the caller has not made up the name.
                    self.damaged.extend(lacking);
                    return Ok(content);
                }
                Err(StoreError::Damaged) => {
                    lacking.extend(is_complete(self.repository, store).then_some(store));
                }
                Err(error) if self.online.contains(&store) => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn listed_hash(&mut self, name: &FileName) -> Option<FileHash> {
        if let Some(hash) = name.content_hash() {
            return Some(hash);
        }
        let list = self.repository.head.list.as_ref()?;
        let content = self.read_intact(list, None, &list.content_hash()?).await.ok()?;
        FileList::parse(&content)?.0.remove(name)
    }

    /// Returns the stores in which a request has succeeded. Fails unless one of them is complete.
    async fn ask_all(
        &self,
        name: &FileName,
        action: &FileAction,
        content: &Bytes,
    ) -> Result<Vec<StoreId>, StoreError> {
        let requests = self
            .online
            .iter()
            .map(|store| self.ask(store, name, action.clone(), content.clone()));
        let mut succeeded = Vec::new();
        let mut of_complete = Err(StoreError::Unreachable);
        for (&store, result) in self.online.iter().zip(join_all(requests).await) {
            if result.is_ok() {
                succeeded.push(store.clone());
            }
            if is_complete(self.repository, store) {
                of_complete = of_complete.or(result);
            }
        }
        of_complete.map(|_| succeeded)
    }

    async fn ask(
        &self,
        store: &StoreId,
        name: &FileName,
        action: FileAction,
        content: Bytes,
    ) -> Result<Bytes, StoreError> {
        let request = FileRequest {
            store: store.clone(),
            repository: self.repository.id.clone(),
            name: name.clone(),
            action,
        };
        remote::serve(self.node, self.own, &request, content).await
    }
}

fn is_complete(repository: &Repository, store: &StoreId) -> bool {
    repository.mirrors[store].has(repository.head.saves)
}
