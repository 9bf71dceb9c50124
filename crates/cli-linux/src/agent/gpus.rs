//! Checks the settings for GPUs.

use std::collections::BTreeSet;

use super::config::AgentConfig;
use crate::usage_error::UsageError;

/// Returns the number of GPUs that the agent offers, or `None` if its settings name none.
pub(super) fn capacity(config: &AgentConfig) -> Result<Option<u32>, UsageError> {
    if let Some(resource) = &config.kubernetes_gpu_resource
        && !resource.contains('/')
    {
        return Err(UsageError(format!(
            "kubernetes-gpu-resource {resource:?} must be an extended resource, such as amd.com/gpu"
        )));
    }
    let mut devices = BTreeSet::new();
    for device in &config.docker_gpu {
        if !is_single_device(device) {
            return Err(UsageError(format!(
                "docker-gpu {device:?} must be the CDI name of one GPU, such as nvidia.com/gpu=0; repeat the option for each GPU"
            )));
        }
        if !devices.insert(device) {
            return Err(UsageError(format!(
                "docker-gpu {device:?} is listed twice: remove one"
            )));
        }
    }
    if devices.is_empty() {
        return Ok(config.kubernetes_gpus);
    }
    Ok(u32::try_from(devices.len()).ok())
}

fn is_single_device(device: &str) -> bool {
    let Some((kind, name)) = device.split_once('=') else {
        return false;
    };
    let has_separator = device.contains(|c: char| c == ',' || c.is_whitespace());
    kind.contains('/') && !name.is_empty() && name != "all" && !has_separator
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gpu_must_be_named_once() {
        let count = |second: &str| {
            capacity(&AgentConfig {
                docker_gpu: vec!["a.org/gpu=0".to_owned(), second.to_owned()],
                ..AgentConfig::default()
            })
        };
        assert_eq!(count("a.org/gpu=1").unwrap(), Some(2));
        for wrong in [
            "a.org/gpu=0",
            "a.org/gpu=all",
            "a.org/gpu=1,2",
            "a.org/gpu=",
            "gpu=1",
            "all",
        ] {
            assert!(count(wrong).is_err(), "{wrong}");
        }
    }
}
