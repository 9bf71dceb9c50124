//! Cache of the agent's ConfigMaps and pods, kept current by watch events.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::Event;
use regent_types::SessionName;

use crate::names::label;
use crate::workload::{Workload, group};

#[derive(Debug)]
pub(crate) struct ObjectCache {
    config_maps: Writer<DynamicObject>,
    pods: Writer<DynamicObject>,
}

impl ObjectCache {
    pub(crate) fn new(config_maps: ApiResource, pods: ApiResource) -> Self {
        Self {
            config_maps: Writer::new(config_maps),
            pods: Writer::new(pods),
        }
    }

    pub(crate) fn apply_config_map(&mut self, event: &Event<DynamicObject>) {
        self.config_maps.apply_watcher_event(event);
    }

    pub(crate) fn apply_pod(&mut self, event: &Event<DynamicObject>) {
        self.pods.apply_watcher_event(event);
    }

    /// Returns whether the first list of both kinds is complete.
    pub(crate) fn is_loaded(&self) -> bool {
        let config_maps = self.config_maps.as_reader();
        let pods = self.pods.as_reader();
        let loaded = futures::future::join(config_maps.wait_until_ready(), pods.wait_until_ready());
        loaded.now_or_never().is_some()
    }

    /// Returns the workload of one session or of all sessions.
    pub(crate) fn workloads(&self, session: Option<&SessionName>) -> BTreeMap<SessionName, Workload> {
        let is_selected = |object: &DynamicObject| {
            let label = object.labels().get(label::SESSION);
            label.is_some_and(|name| session.is_none_or(|session| session.as_str() == name))
        };
        let config_maps = self.config_maps.as_reader().state_filter(is_selected);
        let pods = self.pods.as_reader().state_filter(is_selected);
        group(config_maps.iter().map(Arc::as_ref), pods.iter().map(Arc::as_ref))
    }
}
