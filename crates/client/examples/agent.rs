//! An agent with the action `greet`. docs/build/agents.md shows how to run it.

use regent_client::{Client, CustomAgent, HandlerError};

#[tokio::main]
async fn main() -> Result<(), HandlerError> {
    let urls = std::env::var("REGENT_URL")?;
    let client = Client::new(urls.split(','), std::env::var("REGENT_TOKEN").ok())?;
    let agent = CustomAgent::new(client, "greeter".parse()?).on("greet", async |command| {
        let name = command.payload["name"]
            .as_str()
            .ok_or("the payload has no name")?;
        Ok(format!("Hello, {name}").into())
    });
    Ok(agent.run_until_signal().await?)
}
