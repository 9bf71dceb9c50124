//! `regent cluster admin-token`: gets a token through the data folder of a running node, without a login.

use std::path::Path;

use anyhow::Context as _;

use crate::output::{self, Format};

pub(crate) async fn print(data: &Path, format: Format) -> anyhow::Result<()> {
    let folder = data.display();
    anyhow::ensure!(
        regent_server::has_log(data),
        "{folder} is not the data folder of a node, or you may not read it; try sudo"
    );
    let token = regent_server::recovery::admin_token::request(data).await;
    let token = token.with_context(|| format!("cannot get a token through {folder}"))?;
    match format {
        Format::Json | Format::Yaml => output::document(format, &serde_json::json!({ "token": token })),
        Format::Table | Format::Name => Ok(output::line(token)?),
    }
}
