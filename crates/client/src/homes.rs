//! Calls for homes.

use regent_types::home::{AssignHome, Home, HomeList};
use regent_types::{AgentId, HomeName, UserName};

use crate::page::fetch_all;
use crate::request::ApiRequest;
use crate::{Client, Error};

impl Client {
    /// Returns all homes that the caller may see, or only those of a user or on an agent.
    ///
    /// # Errors
    /// `forbidden` for the homes of another user.
    pub async fn all_homes(
        &self,
        user: Option<&UserName>,
        agent: Option<&AgentId>,
    ) -> Result<Vec<Home>, Error> {
        fetch_all(|page| async move {
            let request = ApiRequest::get(["homes"]).query(owner(user)).query(page.query());
            let list: HomeList = self
                .fetch(request.query(agent.map(|id| ("agent", id.to_string()))))
                .await?;
            Ok((list.homes, list.next_cursor))
        })
        .await
    }

    /// Returns a home of the caller, or of `user`.
    ///
    /// # Errors
    /// `home_not_found`; `forbidden` for the home of another user.
    pub async fn home(&self, name: &HomeName, user: Option<&UserName>) -> Result<Home, Error> {
        self.fetch(ApiRequest::get(["homes", name.as_str()]).query(owner(user)))
            .await
    }

    /// Deletes a home with its files.
    ///
    /// # Errors
    /// `home_in_use` while a session uses it; otherwise as [`Client::home`].
    pub async fn delete_home(&self, name: &HomeName, user: Option<&UserName>) -> Result<Home, Error> {
        self.fetch(ApiRequest::delete(["homes", name.as_str()]).query(owner(user)))
            .await
    }

    /// Gives a home to a user as a persistent one. Requires the role operator.
    ///
    /// # Errors
    /// `already_exists` if the user has a home of that name; otherwise as [`Client::delete_home`].
    pub async fn assign_home(
        &self,
        name: &HomeName,
        user: Option<&UserName>,
        to: &AssignHome,
    ) -> Result<Home, Error> {
        self.fetch(
            ApiRequest::post(["homes", name.as_str(), "assign"])
                .query(owner(user))
                .body(to),
        )
        .await
    }
}

fn owner(user: Option<&UserName>) -> Option<(&'static str, String)> {
    user.map(|user| ("user", user.to_string()))
}
