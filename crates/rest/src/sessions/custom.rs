//! Sessions with a name or settings that their creator chose.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_node::api::error::{ApiError, Result};
use regent_node::request::WriteRequest;
use regent_state::Permission;
use regent_state::record::{self, SecretReferences, Template};
use regent_types::image::ImageReference;
use regent_types::template::{Manifest, ManifestEnv, ManifestSpec};
use regent_types::{Revision, SessionName, TemplateName, session as api};

use crate::templates::checks::check_image;
use crate::templates::stored::stored;
use crate::templates::{check_count, check_text, find_usable, parameters, variables};

/// Maximum length of a chosen name. Host names append `--65535` to it.
const MAX_NAME_CHARS: usize = 56;

/// Name and settings from the request that creates a session.
pub(crate) struct Customization {
    name: Option<SessionName>,
    image: Option<String>,
    args: Option<Vec<String>>,
    env: Vec<ManifestEnv>,
    secrets: SecretReferences,
    parameters: BTreeMap<String, String>,
}

impl Customization {
    /// Takes the fields from a request and validates them.
    pub(crate) fn take(body: &mut api::CreateSession) -> Result<Self> {
        let env = std::mem::take(&mut body.env).into_iter();
        let customization = Self {
            name: body.name.take(),
            image: body.image.take(),
            args: body.args.take(),
            parameters: std::mem::take(&mut body.parameters),
            env: env.map(|(name, value)| ManifestEnv::text(name, value)).collect(),
            secrets: std::mem::take(&mut body.secrets),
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
            if customization.secrets.contains_key(&variable.name) {
                return Err(ApiError::field(field, "is also in `secrets`; remove one of them"));
            }
            let parameter = customization.parameters.get(&variable.name);
            if parameter.is_some_and(|value| *value != variable.value) {
                return Err(ApiError::field(
                    field,
                    "has another value in `parameters`; remove one of them",
                ));
            }
        }
        variables::check_references("secrets", &customization.secrets)?;
        Ok(customization)
    }

    /// Returns the chosen name.
    pub(crate) fn name(&self) -> Option<&SessionName> {
        self.name.as_ref()
    }

    /// Returns what the creator of a session has chosen, with other `parameters`. Drops those that the template no longer has.
    pub(crate) fn for_update(
        session: &record::Session,
        template: &Template,
        mut parameters: BTreeMap<String, String>,
    ) -> Result<Self> {
        let own = &session.options.chosen.program;
        let offered = parse(&template.manifest)?.spec.parameters;
        let ManifestSpec {
            base_image,
            args,
            mut env,
            ..
        } = parse(&session.manifest)?.spec;
        for ManifestEnv { name, value, .. } in &env {
            if own.parameters.contains(name) && offered.iter().any(|parameter| parameter.name == *name) {
                parameters.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        env.retain(|variable| own.env.contains(&variable.name));
        Ok(Self {
            name: None,
            image: own.has_image.then_some(base_image),
            args: own.has_args.then_some(args),
            env,
            secrets: own.secrets.clone(),
            parameters,
        })
    }

    /// Returns the parts of the manifest that were chosen.
    pub(crate) fn own_program(&self) -> record::OwnProgram {
        record::OwnProgram {
            has_image: self.image.is_some(),
            has_args: self.args.is_some(),
            env: self.env.iter().map(|variable| variable.name.clone()).collect(),
            parameters: self.parameters.keys().cloned().collect(),
            secrets: self.secrets.clone(),
        }
    }

    /// Returns the changed manifest with the revision of its template, or `None` if the program is not changed.
    pub(crate) async fn manifest(
        &self,
        request: &WriteRequest,
        name: &TemplateName,
        is_retry: bool,
    ) -> Result<Option<(record::Manifest, Revision)>> {
        let is_plain = self.own_program() == record::OwnProgram::default();
        // If this node has an outdated template, the cluster rejects the session, and the caller retries.
        let has_parameters = |template: &Arc<Template>| template.settings.has_parameters;
        if is_plain
            && !is_retry
            && !request
                .api
                .node()
                .view()
                .state
                .template(name)
                .is_some_and(has_parameters)
        {
            return Ok(None);
        }
        let change = |template: Arc<Template>| Ok(Some((self.change(request, &template)?, template.changed)));
        match change(template(request, name, is_retry).await?) {
            // The latest template may allow it.
            Err(_) if !is_retry => change(template(request, name, true).await?),
            changed => changed,
        }
    }

    /// Returns the manifest of the template with the changes.
    pub(crate) fn change(&self, request: &WriteRequest, template: &Template) -> Result<record::Manifest> {
        let mut manifest = parse(&template.manifest)?;
        let spec = &mut manifest.spec;
        let forbids_env = spec.allow_env.or(spec.allow_exec) == Some(false);
        for (field, switch, is_forbidden) in [
            ("image", "allowImage", self.image.is_some() && !spec.allow_image),
            (
                "args",
                "allowArgs",
                self.args.is_some() && spec.allow_args.or(spec.allow_exec) == Some(false),
            ),
            ("env", "allowEnv", !self.env.is_empty() && forbids_env),
            ("secrets", "allowEnv", !self.secrets.is_empty() && forbids_env),
        ] {
            if is_forbidden {
                let message = format!(
                    "cannot be chosen: `{switch}` is false in template {}",
                    template.name
                );
                return Err(ApiError::field(field, message));
            }
        }
        // The value of a secret would bypass the checks of a parameter.
        let mut parameters = spec.parameters.iter().map(|parameter| &parameter.name);
        if let Some(name) = parameters.find(|name| self.secrets.contains_key(*name)) {
            let message = format!(
                "is a parameter of template {}, and takes no secret",
                template.name
            );
            return Err(ApiError::field(format!("secrets.{name}"), message));
        }
        if let Some(image) = &self.image {
            check_choice(request, spec, image)
                .map_err(|why| ApiError::field("image", format!("cannot be chosen: {why}")))?;
            spec.base_image.clone_from(image);
        }
        if let Some(args) = &self.args {
            spec.args.clone_from(args);
        }
        spec.env
            .retain(|variable| !self.env.iter().any(|own| own.name == variable.name));
        spec.env.extend(self.env.iter().cloned());
        parameters::apply(spec, &self.parameters)?;
        stored(&manifest)
    }
}

fn parse(manifest: &record::Manifest) -> Result<Manifest> {
    serde_json::from_str(&manifest.text).map_err(|error| ApiError::internal(error.to_string()))
}

/// Rejects an image that the caller must not read. Agents have private images, and credentials to pull more.
fn check_choice(request: &WriteRequest, spec: &ManifestSpec, image: &str) -> std::result::Result<(), String> {
    let matches = |pattern: &String| {
        pattern.strip_suffix('*').map_or(pattern == image, |start| {
            // `python:5000/x` is on a registry named python, and a digest can select any image of an agent.
            let is_path = start.is_empty() || start.contains('/');
            image
                .strip_prefix(start)
                .is_some_and(|rest| !rest.contains('@') && (is_path || !rest.contains('/')))
        })
    };
    if image == spec.base_image || spec.allowed_images.iter().any(matches) {
        return Ok(());
    }
    if !spec.allowed_images.is_empty() {
        return Err(format!(
            "the template allows only {}",
            spec.allowed_images.join(", ")
        ));
    }
    let view = request.api.node().view();
    let caller = &request.caller;
    if caller.may(&view.state, Permission::ChangeTemplate) {
        return Ok(());
    }
    let chosen = image
        .parse::<ImageReference>()
        .map_err(|error| error.to_string())?;
    if chosen.may_be_id() || image.contains('@') {
        return Err("an id or digest can select any image of an agent; use NAME:TAG".to_owned());
    }
    // The engine pulls outside of the session's network, and follows the directions of the registry.
    let base = spec.base_image.parse::<ImageReference>().ok();
    if ![
        None,
        Some("docker.io"),
        base.as_ref().and_then(ImageReference::registry),
    ]
    .contains(&chosen.registry())
    {
        return Err(
            "its registry is not that of the template; an operator can list it in `allowedImages`".to_owned(),
        );
    }
    let closed = view.state.templates().values().filter(|template| {
        template.settings.forbids_exec || !caller.may(&view.state, Permission::UseTemplate(template))
    });
    let mut images = closed.filter_map(|template| {
        serde_json::from_str::<Manifest>(&template.manifest.text)
            .ok()?
            .spec
            .base_image
            .parse()
            .ok()
    });
    if images.any(|other| chosen.shares_repository(&other)) {
        return Err(
            "a restricted template uses its repository; an operator can list it in `allowedImages`"
                .to_owned(),
        );
    }
    Ok(())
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
async fn template(request: &WriteRequest, name: &TemplateName, latest: bool) -> Result<Arc<Template>> {
    let mut view = request.api.node().view();
    if latest || find_usable(&view.state, &request.caller, name).is_err() {
        view = request.api.read().await?;
    }
    find_usable(&view.state, &request.caller, name).cloned()
}
