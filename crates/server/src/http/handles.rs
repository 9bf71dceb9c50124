//! The parts of a node that the router hands out. A handler names those that it uses, each as a `State`.

use std::sync::Arc;

use axum::extract::FromRef;

use crate::agents::work_watch::WorkWatch;
use crate::api::Api;
use crate::gateway::Gateway;
use crate::history::MetricHistory;
use crate::leases::keepalive::KeepaliveBatcher;
use crate::leases::waiters::LeaseWaiters;
use crate::relay::broker::StreamBroker;
use crate::relay::clients::StreamClients;
use crate::sign_in::Providers;
use crate::status::Monitor;
use crate::stores::HomeStore;
use crate::streams::Streams;

pub(crate) struct Services {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) streams: Streams,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) history: MetricHistory,
    pub(crate) providers: Arc<Providers>,
    pub(crate) home_store: Option<Arc<HomeStore>>,
    pub(crate) work_watch: WorkWatch,
}

/// The state of the router, which clones it for each request.
#[derive(Clone)]
pub(super) struct Handles(pub(super) Arc<Services>);

macro_rules! hand_out {
    ($($handle:ty = $($field:ident).+;)*) => {$(
        impl FromRef<Handles> for $handle {
            fn from_ref(handles: &Handles) -> Self {
                handles.0.$($field).+.clone()
            }
        }
    )*};
}

hand_out! {
    Api = gateway.api;
    Arc<Gateway> = gateway;
    KeepaliveBatcher = gateway.keepalives;
    LeaseWaiters = gateway.waiters;
    Streams = streams;
    StreamBroker = streams.broker;
    StreamClients = streams.clients;
    Arc<Monitor> = monitor;
    MetricHistory = history;
    Arc<Providers> = providers;
    Option<Arc<HomeStore>> = home_store;
    WorkWatch = work_watch;
}

/// The handles of each step of a sign-in.
#[derive(Clone)]
pub(super) struct SignInHandles {
    pub(super) api: Api,
    pub(super) providers: Arc<Providers>,
}

impl FromRef<Handles> for SignInHandles {
    fn from_ref(handles: &Handles) -> Self {
        Self {
            api: Api::from_ref(handles),
            providers: handles.0.providers.clone(),
        }
    }
}
