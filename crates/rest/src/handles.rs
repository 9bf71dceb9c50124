//! The parts of a node that the router hands out. A handler names those that it uses, each as a `State`.

use std::sync::Arc;

use axum::extract::FromRef;
use regent_node::agents::work_watch::WorkWatch;
use regent_node::api::Api;
use regent_node::gateway::Gateway;
use regent_node::leases::keepalive::KeepaliveBatcher;
use regent_node::leases::waiters::LeaseWaiters;
use regent_node::metric_history::MetricHistory;
use regent_node::record_watch::RecordWatch;
use regent_save_stores::store::HomeStore;
use regent_session_streams::Streams;
use regent_session_streams::relay::broker::StreamBroker;
use regent_session_streams::relay::clients::StreamClients;
use regent_sign_in::Providers;

use crate::status::Monitor;

pub struct Services {
    pub gateway: Arc<Gateway>,
    pub streams: Streams,
    pub monitor: Arc<Monitor>,
    pub history: MetricHistory,
    pub providers: Arc<Providers>,
    pub home_store: Option<Arc<HomeStore>>,
    pub work_watch: WorkWatch,
    pub record_watch: RecordWatch,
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
    RecordWatch = record_watch;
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
