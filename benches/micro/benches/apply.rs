//! Measures how long it takes to apply one operation to a state with 9,000 sessions: `just bench-micro
//! --bench apply`.

#![allow(missing_docs)] // for code that criterion's macros generate

use std::hint::black_box;

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use regent_state::{Operation, Outcome};
use regent_types::LeaseName;

use regent_micro::{BenchState, SESSIONS, connected_agents, create, patch, request};

fn apply(c: &mut Criterion) {
    let full = BenchState::filled();
    let mut group = c.benchmark_group("apply");

    let mut state = full.clone();
    let mut number = 0;
    group.bench_function("patch of 256 bytes", |b| {
        b.iter_batched(
            || {
                number += 1;
                patch(number)
            },
            |request| black_box(state.apply(&request)),
            BatchSize::SmallInput,
        );
    });

    let mut number = SESSIONS;
    group.bench_function("create a queued session", |b| {
        b.iter_batched(
            || {
                number += 1;
                (full.clone(), create(number))
            },
            |(mut state, request)| black_box(state.apply(&request)),
            BatchSize::SmallInput,
        );
    });

    let agents = connected_agents(100_000);
    group.bench_function("place a session on one of 100,000 agents", |b| {
        b.iter_batched(
            || {
                number += 1;
                (agents.clone(), create(number))
            },
            |(mut state, request)| black_box(state.apply(&request)),
            BatchSize::SmallInput,
        );
    });

    let mut state = full.clone();
    let name = LeaseName::new("the-lease").expect("the name is valid");
    let acquire = request(Operation::AcquireLease {
        name: name.clone(),
        holder: "worker".to_owned(),
        ttl_ms: 5_000,
    });
    group.bench_function("acquire and release a lease", |b| {
        b.iter(|| {
            let Outcome::Record(regent_state::AnyRecord::Lease(lease)) = state.apply(&acquire) else {
                unreachable!("the lease is free");
            };
            let (name, token) = (name.clone(), lease.token);
            state.apply(&request(Operation::ReleaseLease { name, token }))
        });
    });
    group.finish();
}

/// Measures a copy of the state, which each batch and each snapshot needs, and the digest of the state.
fn publish(c: &mut Criterion) {
    let full = BenchState::filled();
    c.bench_function("copy of the state", |b| {
        b.iter(|| black_box(full.state.clone()));
    });
    c.bench_function("digest of the content", |b| {
        b.iter(|| black_box(full.state.content_digest()));
    });
}

criterion_group!(benches, apply, publish);
criterion_main!(benches);
