//! `regent init`, `join` and `leave`: make this machine a part of a cluster, and take it out again (decision 0054).
//!
//! They write the ordinary settings files and start the shipped units. `init` and `join` take the same steps:
//!
//! 1. Check the machine and the cluster, and name all that is missing (`checks`, `service`). Nothing has changed yet.
//! 2. Choose the secrets of the machine, and store them as its *plan* (`plan`).
//! 3. Create the keys of a new cluster, or send the join token.
//! 4. Write the files (`layout`, `settings_files`). The settings come last, so that no service can start before.
//! 5. Start the services (`systemd`), wait until they work, and delete the plan.
//!
//! While the plan exists, the same command continues an interrupted run. Afterwards, it only applies new addresses (`repeat`).
//!
//! Invariant: these commands delete no data. Files that are
//! in the way move into a folder `former-TIME`.

mod checks;
pub(crate) mod identity;
pub(crate) mod init;
pub(crate) mod join;
mod layout;
pub(crate) mod leave;
pub(crate) mod options;
mod plan;
mod repeat;
pub(crate) mod service;
mod settings_files;
mod systemd;
