//! Carries out the effects of the controller. Slow work runs in tasks, which return a [`TaskResult`] to the main loop.

use regent_client::clock::boot_ms;
use regent_linux::files;
use regent_panics::contain;
use regent_runtime::{Exit, run_blocking};
use regent_types::frame::CommandFrame;
use regent_types::{ClusterId, FencingToken};
use tracing::Instrument as _;
use tracing::field::{Empty, display};

use super::{AgentService, TaskResult};
use crate::connection::Connection;
use crate::control::membership::cluster_file;
use crate::control::{ClusterIdentity, Effect, Fatal};
use crate::error::Error;
use crate::error_chain::error_chain;
use crate::execute::action::{CommandScope, early_exit};
use crate::execute::journal::Outcome;

impl AgentService {
    pub(super) async fn run_effects(&mut self) -> Result<(), Error> {
        // Without a connection, the control plane could not restart a halted session.
        self.health.set_enabled(self.controller.may_act(boot_ms()));
        self.lease_check.set(self.controller.lease_validity());
        while let Some(effect) = self.controller.next_effect() {
            match effect {
                Effect::Send(frame) => self.send_with(|connection| connection.send(frame)),
                Effect::Ping => self.send_with(Connection::ping),
                Effect::SaveCluster(membership) => self.save_cluster(membership).await?,
                Effect::Execute(command) => self.start_command(command),
                Effect::TakeOver(token) => self.take_over(token),
                Effect::Forget(key) => self.executor.forget(key),
                Effect::Remove(session) => {
                    let executor = self.executor.clone();
                    self.spawn(async move { executor.remove(&session).await });
                }
                Effect::ListHomes => self.list_homes(),
                Effect::OpenStream(request) => self.streams.open(*request, self.server_address()),
                Effect::Reconnect(reason) => {
                    self.connection = None;
                    self.retry(&reason);
                }
                Effect::Exit(fatal) => return Err(fatal.into()),
            }
        }

        // Let jobs begin only after the effects, because `SaveCluster` tells the runtime its cluster.
        if let Some(saves) = &self.executor.saves {
            let may_act = self.controller.may_act(boot_ms());
            saves.set_leading(may_act.then(|| self.controller.highest_token()));
        }
        Ok(())
    }

    /// Stores the identity of the cluster durably. Fails if the runtime already uses the id of another cluster.
    async fn save_cluster(&mut self, membership: ClusterIdentity) -> Result<(), Error> {
        let found = membership.origin();
        match &self.cluster {
            Some(ours) if ours != found => {
                let ours = ours.clone();
                let found = found.clone();
                return Err(Fatal::OtherCluster { ours, found }.into());
            }
            Some(_) => {}
            None => {
                self.runtime.set_cluster(found);
                self.cluster = Some(found.clone());
            }
        }
        let path = cluster_file(&self.options.data);
        let write = {
            let path = path.clone();
            run_blocking(move || files::write_json(&path, &membership)).await
        };
        write.map_err(|source| Error::ClusterIdentity { path, source })
    }

    fn start_command(&mut self, command: Box<CommandFrame>) {
        let executor = self.executor.clone();
        let result_sender = self.result_sender.clone();
        let id = &command.command_id;
        let run = command.run;
        let action = &command.action;
        let session = match CommandScope::of(&command) {
            CommandScope::Session(session) => {
                self.health.pause(&session);
                Some(display(session))
            }
            CommandScope::Agent => None,
        };
        let span = tracing::info_span!("command", command = %id, run, action, session);
        // Exported as a trace.
        let cluster = self.cluster.as_ref().map(ClusterId::as_str);
        let execute = tracing::debug_span!("execute", otel.kind = "consumer", cluster, command = %id, run, action,
            otel.status_description = Empty);
        let work = async move {
            tracing::info!("started");
            // A panic in a runtime must not block later commands for the same session.
            let outcome = contain(executor.execute(&command))
                .instrument(execute.clone())
                .await;
            let outcome = outcome.unwrap_or_else(|_| Outcome::Failed {
                error: "internal error of the agent; see its log".to_owned(),
                retryable: true,
                is_home_missing: false,
            });
            match &outcome {
                Outcome::Completed { .. } => {
                    tracing::info!("completed");
                }
                Outcome::Waiting { condition } => tracing::info!(condition, "waiting"),
                Outcome::Failed { error, retryable, .. } => {
                    execute.record("otel.status_description", error);
                    tracing::warn!(error, retryable, "failed");
                }
            }
            drop(execute);
            // Reported before the outcome, so that the session never counts as running.
            if let Outcome::Completed { result } = &outcome
                && let Some((session, start_id, exit)) = early_exit(&command, result)
            {
                let output = match exit {
                    Exit::Code(0) => None,
                    _ => executor.logs().last_output(&session, start_id).await,
                };
                let _ = result_sender
                    .send(TaskResult::Exited(session, start_id, exit, output))
                    .await;
            }
            // Fails only while the agent is exiting.
            let _ = result_sender.send(TaskResult::Finished(command, outcome)).await;
        };
        let cancelled = self.cancel_commands.clone();
        self.tasks
            .spawn(cancelled.run_until_cancelled_owned(work.instrument(span)));
    }

    fn list_homes(&self) {
        let runtime = self.runtime.clone();
        let result_sender = self.result_sender.clone();
        self.spawn(async move {
            match runtime.homes().await {
                // Fails only while the agent is exiting.
                Ok(homes) => drop(result_sender.send(TaskResult::Homes(homes)).await),
                Err(error) => {
                    tracing::warn!(%error, "failed to list homes; they will be reported after reconnecting");
                }
            }
        });
    }

    fn take_over(&mut self, token: FencingToken) {
        let executor = self.executor.clone();
        let result_sender = self.result_sender.clone();
        let timeout = self.takeover_timeout;
        self.spawn(async move {
            let taken = tokio::time::timeout(timeout, executor.take_over(token)).await;
            let taken = match taken {
                Ok(taken) => taken.map_err(|error| error_chain(&error)),
                Err(_) => Err(format!("takeover timed out after {} ms", timeout.as_millis())),
            };
            // Fails only while the agent is exiting.
            let _ = result_sender.send(TaskResult::TookOver(token, taken)).await;
        });
    }
}
