//! Tools for the Linux machine of an agent, which several runtimes share. They know nothing of the `Runtime` trait.
//!
//! | modules | job |
//! | --- | --- |
//! | [`files`] | writes small records durably, and deletes or hands over trees that a session has written |
//! | [`disk`], [`usage`] | measure disk space, and the CPU and memory of a control group |
//! | [`firewall`] | filters the packets of a session |
//! | [`lifeline`] | identifies and watches a process, although its pid can be reused |
//! | [`family`] | finds and signals the descendants of a process |
//! | [`deadlines`], [`permits`], [`watchdog`] | end an exclusive session before its lease does, also if the agent hangs |

pub mod deadlines;
pub mod disk;
pub mod family;
pub mod files;
pub mod firewall;
pub mod lifeline;
pub mod permits;
pub mod usage;
pub mod watchdog;
