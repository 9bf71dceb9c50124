//! Clients that write continuously through all nodes while an operator changes the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use regent_client::{Client, Error};
use regent_types::UserName;
use regent_types::auth::Quota;
use tokio::task::JoinHandle;

use crate::eventually;

/// Number of concurrent writers.
const WRITERS: u32 = 4;
/// Writes that must succeed after a change.
const WRITES: usize = 80;

/// Changes the admin's quota, which is one replicated write.
pub async fn write(client: &Client, number: u32) -> Result<(), Error> {
    let quota = Quota {
        sessions: Some(100 + number),
        ..Quota::default()
    };
    client.set_quota(&UserName::new("admin").unwrap(), &quota).await
}

/// Tasks that write continuously.
pub struct Writers {
    tasks: Vec<JoinHandle<Vec<String>>>,
    done: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
}

impl Writers {
    pub fn start(client: &Client) -> Self {
        let (done, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let tasks = (0..WRITERS).map(|number| {
            let (done, stop) = (done.clone(), stop.clone());
            let client = client.with_timeout(Duration::from_secs(20));
            tokio::spawn(async move {
                let mut failed = Vec::new();
                while !stop.load(Ordering::SeqCst) {
                    match write(&client, number).await {
                        Ok(()) => drop(done.fetch_add(1, Ordering::SeqCst)),
                        Err(error) => failed.push(error.to_string()),
                    }
                }
                failed
            })
        });
        Self {
            tasks: tasks.collect(),
            done,
            stop,
        }
    }

    /// Waits until [`WRITES`] more writes were acknowledged.
    pub async fn wait_for_writes(&self) {
        let goal = self.done.load(Ordering::SeqCst) + WRITES;
        eventually("more writes", || async {
            (self.done.load(Ordering::SeqCst) >= goal).then_some(())
        })
        .await;
    }

    /// Stops the writers, and returns the number of acknowledged writes and all errors.
    pub async fn end(self) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::SeqCst);
        let mut failed = Vec::new();
        for task in self.tasks {
            failed.extend(task.await.unwrap());
        }
        (self.done.load(Ordering::SeqCst), failed)
    }
}
