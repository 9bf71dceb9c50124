//! Checks the guard and the schedule against `clients/vectors`, which the clients in other languages pass too.

use serde_json::{Value, json};

use super::schedule::RenewalSchedule;
use crate::guard::LeaseGuard;

#[test]
fn guard_passes_the_vectors() {
    for case in cases(include_str!("../../../../clients/vectors/guard.json")) {
        let mut guard = LeaseGuard::new(number(&case, "ttlMs"));
        check_steps(&case, |step| {
            match step["op"].as_str().unwrap() {
                "sent" => step["seq"] = json!(guard.record_sent(number(step, "now"))),
                "ack" => {
                    step["extended"] = json!(guard.record_ack(number(step, "seq"), number(step, "ttlMs")));
                }
                "lost" => guard.lost(),
                "check" => step["valid"] = json!(guard.is_valid(number(step, "now"))),
                op => panic!("unknown op {op}"),
            }
            step["validUntil"] = json!(guard.valid_until());
            step["nextKeepalive"] = json!(guard.next_keepalive());
        });
    }
}

#[test]
fn schedule_passes_the_vectors() {
    for case in cases(include_str!("../../../../clients/vectors/schedule.json")) {
        let mut guard = LeaseGuard::new(number(&case, "ttlMs"));
        let mut schedule = RenewalSchedule::new(index(&case, "servers"), index(&case, "first"));
        check_steps(&case, |step| {
            match step["op"].as_str().unwrap() {
                "send" => {
                    let now = number(step, "now");
                    let seq = guard.record_sent(now);
                    step["seq"] = json!(seq);
                    step["server"] = json!(schedule.next_server(now, seq, &guard));
                }
                "ack" => {
                    let seq = number(step, "seq");
                    if guard.record_ack(seq, number(step, "ttlMs")) {
                        schedule.record_success(index(step, "server"), seq);
                    }
                }
                "fail" => schedule.record_failure(index(step, "server"), number(step, "now")),
                op => panic!("unknown op {op}"),
            }
            step["validUntil"] = json!(guard.valid_until());
            step["nextDue"] = json!(schedule.next_due(&guard));
        });
    }
}

fn cases(text: &str) -> Vec<Value> {
    serde_json::from_str(text).unwrap()
}

/// Lets `run` overwrite the results in a copy of each step, and compares it with the original.
fn check_steps(case: &Value, mut run: impl FnMut(&mut Value)) {
    for expected in case["steps"].as_array().unwrap() {
        let mut actual = expected.clone();
        run(&mut actual);
        assert_eq!(&actual, expected, "{}", case["name"]);
    }
}

fn number(object: &Value, field: &str) -> u64 {
    object[field].as_u64().unwrap()
}

fn index(object: &Value, field: &str) -> usize {
    number(object, field).try_into().unwrap()
}
