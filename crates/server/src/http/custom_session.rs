//! Sessions with a name or settings that their creator chose.

use std::sync::Arc;

use regent_state::operation::{CreateSession, CustomSession};
use regent_state::record::Template;
use regent_state::{Operation, RecordKind};
use regent_types::session as api;
use regent_types::template::{Manifest, ManifestEnv};
use regent_types::{SessionName, TemplateName};

use super::templates::{check_count, check_image, check_text, text_of};
use crate::api_error::{ApiError, Result};
use crate::app::AppState;

/// Maximum length of a chosen name. Host names append `--65535` to it.
const MAX_NAME_CHARS: usize = 56;

/// Name and settings from the request that creates a session.
pub(super) struct Customization {
    name: Option<SessionName>,
    image: Option<String>,
    args: Option<Vec<String>>,
    env: Vec<ManifestEnv>,
}

impl Customization {
    /// Takes the fields from a request and validates them.
    pub(super) fn take(body: &mut api::CreateSession) -> Result<Self> {
        let env = std::mem::take(&mut body.env).into_iter();
        let customization = Self {
            name: body.name.take(),
            image: body.image.take(),
            args: body.args.take(),
            env: env.map(|(name, value)| ManifestEnv { name, value }).collect(),
        };
        if let Some(name) = &customization.name {
            check_name(name)?;
        }
        if let Some(image) = &customization.image {
            check_image("image", image)?;
        }
        check_count("args", customization.args.as_ref().map_or(0, Vec::len))?;
        for (n, word) in customization.args.iter().flatten().enumerate() {
            check_text(&format!("args[{n}]"), word)?;
        }
        check_count("env", customization.env.len())?;
        for variable in &customization.env {
            let field = format!("env.{}", variable.name);
            if variable.name.is_empty() || variable.name.contains('=') {
                return Err(ApiError::field(field, "has a name that is empty or contains `=`"));
            }
            check_text(&field, &variable.name)?;
            check_text(&field, &variable.value)?;
        }
        Ok(customization)
    }

    /// Returns the chosen name.
    pub(super) fn name(&self) -> Option<&SessionName> {
        self.name.as_ref()
    }

    /// Returns the operation that creates the session. Reads the template if its settings are changed.
    pub(super) async fn operation(
        &self,
        app: &AppState,
        session: CreateSession,
        is_retry: bool,
    ) -> Result<Operation> {
        let changes_program = self.image.is_some() || self.args.is_some() || !self.env.is_empty();
        if self.name.is_none() && !changes_program {
            return Ok(Operation::CreateSession(session));
        }
        let manifest = if changes_program {
            let template = template(app, &session.template, is_retry).await?;
            Some((self.change(&template)?, template.changed))
        } else {
            None
        };
        Ok(Operation::CreateCustomSession(Box::new(CustomSession {
            session,
            is_named: self.name.is_some(),
            manifest,
        })))
    }

    /// Returns the manifest of the template with the changes.
    fn change(&self, template: &Template) -> Result<Arc<str>> {
        let manifest = serde_json::from_str::<Manifest>(&template.manifest);
        let mut manifest = manifest.map_err(|error| ApiError::internal(error.to_string()))?;
        let spec = &mut manifest.spec;
        if let Some(image) = &self.image {
            if !spec.allow_image {
                let message = format!(
                    "cannot be chosen: template {} does not set `allowImage`",
                    template.name
                );
                return Err(ApiError::field("image", message));
            }
            spec.base_image.clone_from(image);
        }
        if let Some(args) = &self.args {
            spec.args.clone_from(args);
        }
        spec.env
            .retain(|variable| !self.env.iter().any(|own| own.name == variable.name));
        spec.env.extend(self.env.iter().cloned());
        Ok(text_of(&manifest)?.into())
    }
}

fn check_name(name: &SessionName) -> Result<()> {
    // Host names separate the name from a port by two dashes.
    if name.as_str().len() > MAX_NAME_CHARS || name.as_str().contains("--") {
        let message = format!("must have at most {MAX_NAME_CHARS} characters and no two dashes in a row");
        return Err(ApiError::field("name", message));
    }
    Ok(())
}

/// Returns a template from the state of this node, or from the latest state.
async fn template(app: &AppState, name: &TemplateName, latest: bool) -> Result<Arc<Template>> {
    let mut view = app.node().view();
    if latest || view.state.template(name).is_none() {
        view = app.read().await?;
    }
    let template = view.state.template(name).cloned();
    template.ok_or_else(|| ApiError::not_found(RecordKind::Template, name).at(view.revision))
}
