//! The settings of identity providers.
//!
//! A write replaces all settings, and removes a secret that it lacks. Responses only say whether a secret is stored, so a comparison
//! cannot see that one has changed.

use anyhow::{Context as _, ensure};
use regent_client::Client;
use regent_types::auth::Role;
use regent_types::provider::{IdentityProvider, ProviderSpec};
use regent_types::{Code, ProviderName};
use serde::Deserialize as _;
use serde_json::Value;

use super::documents::Document;
use super::findings::Findings;
use super::plan::{self, Change, HIDDEN, Plan};
use super::{form, scalars};

/// A secret of a provider.
struct Secret {
    key: &'static str,
    /// Key that replaces it in the output of `provider get`.
    flag: &'static str,
    /// Way to pass it.
    advice: &'static str,
}

const CLIENT_SECRET: Secret = Secret {
    key: "clientSecret",
    flag: "hasClientSecret",
    advice: "add it, use `regent provider apply --client-secret-file`",
};
const DEVICE_SECRET: Secret = Secret {
    key: "deviceClientSecret",
    flag: "hasDeviceClientSecret",
    advice: "add it",
};
const SECRETS: [Secret; 2] = [CLIENT_SECRET, DEVICE_SECRET];

impl Secret {
    fn missing(&self) -> anyhow::Error {
        let Self { key, flag, advice } = self;
        anyhow::anyhow!("{key} is missing: {advice}, or set {flag} to false to remove it")
    }
}

/// The document of a provider.
pub(crate) struct Settings {
    pub(super) name: ProviderName,
    /// Body of the request. It is always an object.
    body: Value,
    /// The flag of each of [`SECRETS`], if the document has it.
    flags: [Option<bool>; 2],
}

impl Settings {
    /// Parses the settings of a provider, or the output of `provider get`. Keeps unknown keys, which a newer node may know.
    pub(crate) fn parse(document: Document) -> anyhow::Result<Self> {
        let mut body = document.value;
        let texts = document.texts;
        ensure!(
            body["kind"].is_null() || body["kind"] == "Provider",
            "kind must be Provider; `regent apply` takes other kinds"
        );
        ensure!(
            !body["name"].is_null(),
            "`name` is missing: a provider has its name and settings at the top, without `metadata` and `spec`"
        );
        let name = ProviderName::deserialize(&texts["name"]).context("name")?;
        let flags = SECRETS.map(|secret| body[secret.flag].as_bool());
        plan::remove(
            &mut body,
            &["kind", "name", CLIENT_SECRET.flag, DEVICE_SECRET.flag],
        );
        for Secret { key, .. } in SECRETS {
            if !body[key].is_null() {
                // The error of a deserializer would quote the value.
                ensure!(texts[key].is_string(), "{key} must be text: put it in quotes");
                body[key].clone_from(&texts[key]);
            }
        }
        scalars::retype::<ProviderSpec>(&mut body, &texts);
        Ok(Self { name, body, flags })
    }

    pub(crate) fn set_client_secret(&mut self, secret: String) {
        self.body[CLIENT_SECRET.key] = secret.into();
    }

    /// Creates or replaces the provider.
    pub(crate) async fn store(&self, client: &Client) -> anyhow::Result<IdentityProvider> {
        self.require_secrets()?;
        match client.apply_provider_settings(&self.name, &self.body).await {
            Err(error) if matches!(error.code(), Some(Code::Changed | Code::ProviderNotFound)) => {
                Err(anyhow::Error::new(error).context(self.outdated()))
            }
            stored => Ok(stored?),
        }
    }

    /// Compares the settings with the stored provider. Unlike [`Self::store`], it removes a secret only if the document says so.
    pub(super) async fn plan<'a>(
        mut self,
        client: &'a Client,
        findings: &mut Findings,
    ) -> anyhow::Result<Plan<'a>> {
        let wanted: ProviderSpec = form::deserialize(&self.body)?;
        for (index, rule) in wanted.rules.iter().enumerate() {
            ensure!(
                !matches!(rule.role, Role::Unknown | Role::Agent),
                "rules[{index}].role must be user, operator or admin"
            );
        }
        let stored = match client.provider(&self.name).await {
            Err(error) if error.code() == Some(Code::ProviderNotFound) => None,
            found => Some(found?),
        };
        let stored = stored.as_ref();
        let old = stored.map(|stored| comparable(&stored.spec)).transpose()?;
        let mut changes = plan::difference("", old.as_ref(), Some(&comparable(&wanted)?));

        let are_stored =
            stored.map_or_default(|stored| [stored.has_client_secret, stored.has_device_client_secret]);
        let mut uncompared = Vec::new();
        for ((secret, flag), is_stored) in SECRETS.iter().zip(&mut self.flags).zip(are_stored) {
            let is_given = !self.body[secret.key].is_null();
            let stays = is_given || *flag.get_or_insert(is_stored);
            if stays != is_stored {
                changes.push(Change {
                    field: secret.key.to_owned(),
                    from: is_stored.then(|| HIDDEN.into()),
                    to: stays.then(|| HIDDEN.into()),
                });
            } else if is_given {
                uncompared.push(secret.key);
            }
        }

        if changes.is_empty() {
            for key in uncompared {
                let warning =
                    format!("{key} cannot be compared, and stays; `regent provider apply` replaces it");
                findings.warn(warning, &self.name);
            }
        } else {
            self.require_secrets()?;
            let revision = stored.and_then(|stored| stored.spec.revision);
            ensure!(
                wanted.revision.is_none() || wanted.revision == revision,
                "{}",
                self.outdated()
            );
        }
        Ok(Plan::new(stored.is_none(), changes, async move {
            self.store(client).await.map(drop)
        }))
    }

    /// Rejects settings that would remove a secret that should stay.
    fn require_secrets(&self) -> anyhow::Result<()> {
        for (secret, flag) in SECRETS.iter().zip(self.flags) {
            if flag == Some(true) && self.body[secret.key].is_null() {
                return Err(secret.missing());
            }
        }
        Ok(())
    }

    fn outdated(&self) -> String {
        let name = &self.name;
        format!(
            "this copy of provider {name} is outdated; edit a new one from `regent provider get {name}`, or remove `revision` \
             to apply it as it is"
        )
    }
}

/// Returns the settings that both a document and a response have.
fn comparable(spec: &ProviderSpec) -> anyhow::Result<Value> {
    let mut settings = spec.to_json()?;
    plan::remove(&mut settings, &["revision", CLIENT_SECRET.key, DEVICE_SECRET.key]);
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(text: &str) -> Settings {
        Settings::parse(Document::of(text)).unwrap()
    }

    #[test]
    fn applying_the_output_of_get_needs_the_secret() {
        let settings = parse("{name: p, issuer: i, clientId: 007, userClaim: sub, rules: []}");
        assert_eq!(settings.body["clientId"], "007");
        let provider = IdentityProvider {
            name: settings.name,
            spec: serde_json::from_value(settings.body).unwrap(),
            has_client_secret: true,
            has_device_client_secret: false,
        };
        let mut printed = parse(&serde_json::to_string(&provider).unwrap());
        let error = printed.require_secrets().unwrap_err().to_string();
        assert!(error.contains("--client-secret-file"), "{error}");
        printed.set_client_secret("secret".to_owned());
        printed.require_secrets().unwrap();
        assert_eq!(printed.body["clientSecret"], "secret");
    }

    #[test]
    fn settings_of_a_newer_node_survive_get_and_apply() {
        let rules = json!([{ "claims": { "a": 1 }, "role": "auditor" }]);
        let settings =
            json!({ "issuer": "i", "userClaim": "sub", "rules": rules, "newer": 1, "revision": 7 });
        let mut response = settings.clone();
        response["name"] = "p".into();
        response["hasClientSecret"] = false.into();
        let provider: IdentityProvider = serde_json::from_value(response).unwrap();
        assert_eq!(parse(&serde_json::to_string(&provider).unwrap()).body, settings);
    }
}
