//! Calls for templates.

#[cfg(doc)]
use regent_types::Code;
use regent_types::TemplateName;
use regent_types::template::{Manifest, Template, TemplateList};
use serde_json::Value;

use crate::page::{Page, fetch_all};
use crate::request::ApiRequest;
use crate::{Client, Error};

impl Client {
    /// Creates a template. Fails if the name is in use.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::AlreadyExists`]; [`Code::InvalidRequest`] with the
    /// invalid field.
    pub async fn create_template(&self, manifest: &Manifest) -> Result<Template, Error> {
        self.fetch(ApiRequest::post(["templates"]).body(&json_of(manifest)?))
            .await
    }

    /// Creates or replaces a template. A manifest from a response replaces only the revision that it is a copy of, and keeps the
    /// settings of newer versions.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let manifest = r#"{"metadata": {"name": "web"}, "spec": {"baseImage": "nginx:1.27"}}"#;
    /// client.apply_template(&serde_json::from_str(manifest)?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::InvalidRequest`] with the invalid field;
    /// [`Code::Changed`] or [`Code::TemplateNotFound`] for an outdated copy.
    pub async fn apply_template(&self, manifest: &Manifest) -> Result<Template, Error> {
        self.apply_manifest(&manifest.metadata.name, &json_of(manifest)?, false)
            .await
    }

    /// Like [`Client::apply_template`], for a manifest that only the node interprets. A dry run stores nothing.
    ///
    /// # Errors
    /// Those of [`Client::apply_template`].
    pub async fn apply_manifest(
        &self,
        name: &TemplateName,
        manifest: &Value,
        dry_run: bool,
    ) -> Result<Template, Error> {
        let query = dry_run.then(|| ("dryRun", "true".to_owned()));
        self.fetch(
            ApiRequest::put(["templates", name.as_str()])
                .query(query)
                .based_on(&manifest["metadata"]["revision"])
                .body(manifest),
        )
        .await
    }

    /// Returns one page of the templates, in alphabetical order.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn templates(&self, page: &Page) -> Result<TemplateList, Error> {
        self.fetch(ApiRequest::get(["templates"]).query(page.query()))
            .await
    }

    /// Returns all templates.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn all_templates(&self) -> Result<Vec<Template>, Error> {
        fetch_all(|page| async move {
            let list = self.templates(&page).await?;
            Ok((list.templates, list.next_cursor))
        })
        .await
    }

    /// Returns a template.
    ///
    /// # Errors
    /// [`Code::TemplateNotFound`].
    pub async fn template(&self, name: &TemplateName) -> Result<Template, Error> {
        self.fetch(ApiRequest::get(["templates", name.as_str()])).await
    }

    /// Deletes a template. Existing sessions continue.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::TemplateNotFound`].
    pub async fn delete_template(&self, name: &TemplateName) -> Result<(), Error> {
        self.send(ApiRequest::delete(["templates", name.as_str()]))
            .await
            .map(drop)
    }
}

fn json_of(manifest: &Manifest) -> Result<Value, Error> {
    manifest
        .to_json()
        .map_err(|error| Error::Configuration(error.to_string()))
}
