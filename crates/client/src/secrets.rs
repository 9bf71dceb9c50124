//! Calls for secrets. None of them returns a value.

#[cfg(doc)]
use regent_types::Code;
use regent_types::SecretName;
use regent_types::secret::{Secret, SecretList, SecretScope, SetSecret};

use crate::page::fetch_all;
use crate::request::ApiRequest;
use crate::{Client, Error};

impl Client {
    /// Creates a secret, or replaces its value. Sessions get the new value at their next start.
    ///
    /// # Errors
    /// [`Code::InvalidRequest`] for a value that is empty, binary or above 64 KiB; [`Code::QuotaExceeded`]; [`Code::Forbidden`];
    /// [`Code::WrongState`] until all nodes run a version with secrets.
    pub async fn set_secret(
        &self,
        scope: SecretScope,
        name: &SecretName,
        value: impl Into<String>,
    ) -> Result<Secret, Error> {
        let body = SetSecret { value: value.into() };
        let request = ApiRequest::put(["secrets", name.as_str()]).body(&body);
        self.fetch(in_scope(request, scope)).await
    }

    /// Returns all secrets of a scope, sorted by name.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for agents, and for the secrets of templates unless the caller is an operator.
    pub async fn all_secrets(&self, scope: SecretScope) -> Result<Vec<Secret>, Error> {
        fetch_all(|page| async move {
            let request = ApiRequest::get(["secrets"]).query(page.query());
            let list: SecretList = self.fetch(in_scope(request, scope)).await?;
            Ok((list.secrets, list.next_cursor))
        })
        .await
    }

    /// Deletes a secret. Sessions that refer to it keep running, but cannot start again without it.
    ///
    /// # Errors
    /// [`Code::SecretNotFound`]; [`Code::WrongState`] if a template refers to it; [`Code::Forbidden`].
    pub async fn delete_secret(&self, scope: SecretScope, name: &SecretName) -> Result<(), Error> {
        let request = ApiRequest::delete(["secrets", name.as_str()]);
        self.send(in_scope(request, scope)).await.map(drop)
    }
}

fn in_scope(request: ApiRequest, scope: SecretScope) -> ApiRequest {
    request.query([("scope", scope.as_str().to_owned())])
}
