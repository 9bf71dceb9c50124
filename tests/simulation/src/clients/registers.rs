//! Clients that read and write a few registers, to check linearizability.
//!
//! A register is a template, and its image is the value. Clients read, write, and write on the condition that the
//! register has not changed since it was read (`If-Match`). There are few registers and many clients, so that calls
//! conflict.

use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use regent_history::register::{Call, Op};
use serde_json::{Value, json};

use super::context::{ClientContext, Location};
use super::history::{call_time, response_time};
use super::http::{ApiRequest, CallResult, Client};

/// Number of registers.
const REGISTERS: usize = 3;
/// Pause between two calls of a client, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 5..200;

/// Reads and writes until the end of the run.
pub async fn run(context: ClientContext, location: Location, number: u32, mut rng: StdRng) {
    let mut client = Client::new(context.clone(), location.host, format!("client {number}"));
    let mut written = 0;
    while !context.is_stopping() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        let register = format!("register-{}", rng.random_range(0..REGISTERS));
        let node = rng.random_range(0..context.nodes);
        written += 1;
        let value = u64::from(number) * 1_000_000 + written;
        match rng.random_range(0..100) {
            0..40 => {
                read(&context, &mut client, number, &register, node).await;
            }
            40..75 => {
                let op = Op::Write(value);
                write(&context, &mut client, number, &register, node, op, None).await;
            }
            _ => {
                let found = read(&context, &mut client, number, &register, node).await;
                let Some((expected, Some(etag))) = found else {
                    continue;
                };
                let node = rng.random_range(0..context.nodes);
                let op = Op::Cas { expected, new: value };
                write(&context, &mut client, number, &register, node, op, Some(etag)).await;
            }
        }
    }
    context.history().done += 1;
}

/// Reads each register through each node, at the end of a run.
pub async fn read_all(context: ClientContext, location: Location, number: u32) {
    let mut client = Client::new(context.clone(), location.host, format!("client {number}"));
    for node in 0..context.nodes {
        for register in 0..REGISTERS {
            let register = format!("register-{register}");
            if read(&context, &mut client, number, &register, node)
                .await
                .is_none()
            {
                let message = format!(
                    "{}: cannot read {register} through node {}",
                    context.now(),
                    node + 1
                );
                context.history().unexpected.push(message);
            }
        }
    }
    context.history().done += 1;
}

/// Reads a register. Returns its value and `ETag`.
async fn read(
    context: &ClientContext,
    client: &mut Client,
    number: u32,
    register: &str,
    node: usize,
) -> Option<(u64, Option<String>)> {
    let invoked = call_time(context.now());
    let request = ApiRequest::new(Method::GET, format!("/templates/{register}"), Value::Null);
    let (seen, etag) = match client.call(node, request).await {
        CallResult::Done(response) => (value_of(&response.body)?, response.etag),
        CallResult::Rejected(response) if response.status == 404 => (0, None),
        CallResult::Rejected(_) | CallResult::NotSent | CallResult::Unknown => return None,
    };
    record(
        context,
        register,
        Call {
            client: number,
            invoked,
            returned: Some(response_time(context.now())),
            op: Op::Read,
            seen: Some(seen),
        },
    );
    Some((seen, etag))
}

async fn write(
    context: &ClientContext,
    client: &mut Client,
    number: u32,
    register: &str,
    node: usize,
    op: Op,
    if_match: Option<String>,
) {
    let (Op::Write(value) | Op::Cas { new: value, .. }) = op else {
        return;
    };
    let invoked = call_time(context.now());
    let body = json!({
        "apiVersion": "stream.space/v1alpha1", "kind": "Template",
        "metadata": {"name": register}, "spec": {"baseImage": format!("v{value}")},
    });
    let mut request = ApiRequest::new(Method::PUT, format!("/templates/{register}"), body);
    if let Some(etag) = &if_match {
        request = request.with("if-match", etag.clone());
    }
    let returned = match client.call(node, request).await {
        CallResult::Done(_) => Some(response_time(context.now())),
        CallResult::Unknown => None,
        CallResult::Rejected(response) if response.status == 412 => {
            // A refusal is a read, too: it says that the register has changed, so each later read must show that.
            let found = read(context, client, number, register, node).await;
            if found.is_some_and(|(_, etag)| etag == if_match) {
                let message = format!(
                    "{}: {register} still has the ETag {if_match:?} after a 412",
                    context.now()
                );
                context.history().unexpected.push(message);
            }
            return;
        }
        CallResult::Rejected(_) | CallResult::NotSent => return,
    };
    record(
        context,
        register,
        Call {
            client: number,
            invoked,
            returned,
            op,
            seen: None,
        },
    );
}

fn value_of(template: &Value) -> Option<u64> {
    template["manifest"]["spec"]["baseImage"]
        .as_str()?
        .strip_prefix('v')?
        .parse()
        .ok()
}

fn record(context: &ClientContext, register: &str, call: Call) {
    let mut history = context.history();
    history
        .registers
        .entry(register.to_owned())
        .or_default()
        .push(call);
}
