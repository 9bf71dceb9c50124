//! Rules for CPU and GPUs that the runtimes share.

use crate::StartSpec;

/// Variable with which NVIDIA's container runtime adds no GPU. Without any value, old CUDA images get all GPUs.
pub const NO_GPUS: (&str, &str) = ("NVIDIA_VISIBLE_DEVICES", "void");

/// Other variables for which the container runtimes of NVIDIA and AMD add devices.
pub const DEVICE_VARIABLES: [&str; 9] = [
    "AMD_VISIBLE_DEVICES",
    "DOCKER_RESOURCE_GPU",
    "NVIDIA_GDRCOPY",
    "NVIDIA_GDS",
    "NVIDIA_IMEX_CHANNELS",
    "NVIDIA_MIG_CONFIG_DEVICES",
    "NVIDIA_MIG_MONITOR_DEVICES",
    "NVIDIA_MOFED",
    "NVIDIA_NVSWITCH",
];

/// Returns whether a variable can add devices to a container. `CUDA_VISIBLE_DEVICES` only chooses among those that it has.
pub fn adds_devices(variable: &str) -> bool {
    // Operators of Swarm choose the rest of the last name.
    variable == NO_GPUS.0 || DEVICE_VARIABLES.contains(&variable) || variable.starts_with("DOCKER_RESOURCE_")
}

impl StartSpec {
    /// Returns the reserved CPU in thousandths of a core: the request, at most the limit.
    pub fn reserved_cpu_milli(&self) -> Option<u64> {
        self.cpu_request_milli.into_iter().chain(self.cpu_milli).min()
    }
}

/// Converts thousandths of a core to shares of cgroup v1 and Docker: 1,024 for each core, within the kernel's range.
pub fn cpu_shares(milli: u64) -> u64 {
    (milli.saturating_mul(1024) / 1000).clamp(2, 262_144)
}
