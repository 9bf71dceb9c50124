//! Translates a start request into the configuration of a Docker container. Pure, so that the security settings are
//! easy to review and test.
//!
//! Defaults are the most restrictive: no capabilities, no new privileges, no host namespaces, no published ports,
//! and limits for memory, processors and processes. Anything beyond that must be allowed by the agent's
//! configuration; otherwise the start fails with an error that names the setting.

use std::collections::HashMap;

use bollard::models::{
    ContainerCreateBody, EndpointSettings, HostConfig, HostConfigLogConfig, ImageConfig, Mount,
    NetworkingConfig, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use regent_runtime::resources::cpu_shares;
use regent_runtime::{HibernateMode, StartSpec, requested_capabilities, requested_user};
use regent_types::cidr::Cidr;
use regent_types::image::ImageReference;
use regent_types::template::{ManifestPort, Network};

use crate::backend::{EngineInfo, HardLimits, RegentImage};
use crate::mounts::{Volumes, mounts};
use crate::names::{ContainerRecord, Scope};
use crate::options::DockerOptions;

/// Maximum size of a container's log file. Two files are kept.
const LOG_FILE_SIZE: &str = "8m";
/// Open files of each process. Databases ask for this many, and engines allow up to a billion.
const MAX_FILES: i64 = 65_536;
/// Runtimes that use the network stack of the machine's kernel. gVisor and Kata bring their own.
const FILTERED_RUNTIMES: [&str; 4] = ["crun", "io.containerd.runc.v2", "nvidia", "runc"];
/// Capabilities that can remove a packet filter, or send packets past it.
const UNFILTERED_CAPABILITIES: [&str; 3] = ["ALL", "NET_ADMIN", "NET_RAW"];

/// Objects that a start creates.
#[derive(Debug)]
pub(crate) struct ContainerPlan {
    /// Volumes that must exist before the container is created.
    pub(crate) volumes: Volumes,
    pub(crate) container: ContainerCreateBody,
}

/// Plans the container of a session. The error text is for users: it says which setting is invalid or not allowed.
pub(crate) fn plan(
    options: &DockerOptions,
    engine_info: &EngineInfo,
    scope: &Scope,
    spec: &StartSpec,
    image: &ImageReference,
    regent: &RegentImage,
) -> Result<ContainerPlan, String> {
    spec.check_env()?;
    spec.check_exclusive()?;
    let mut env: Vec<String> = Vec::new();
    let regent_env = spec.regent_env();
    let home = spec.container.home_path(&options.home_path);
    for (name, value) in &spec.env_in(home) {
        if !regent_env.iter().any(|(own, _)| own == name) {
            env.push(format!("{name}={value}"));
        }
    }
    if !spec.env.contains_key("HOME") {
        env.push(format!("HOME={home}"));
    }
    env.extend(regent_env.iter().map(|(name, value)| format!("{name}={value}")));
    if let Some(port) = spec.port.as_ref().and_then(|port| port.container_port)
        && spec.serves_main_port()
    {
        env.push(format!("PORT={port}"));
    }
    let (volumes, mounts) = mounts(options, engine_info.socket.as_deref(), scope, spec)?;
    let record = ContainerRecord {
        hibernate: spec.hibernate.unwrap_or(HibernateMode::Restart),
        port: spec.container.ports.first().map(port_name).transpose()?,
        relay: regent.internal(&["relay"]),
        notes: spec.notes(),
        alias: Some(alias(spec)),
        is_exclusive: spec.exclusive.is_some(),
        allowed_networks: needs_filter(spec).then(|| spec.allowed_networks.clone()),
        is_restricted: spec.network == Network::Restricted,
    };
    let network = match spec.network {
        Network::Public | Network::Outbound | Network::Restricted => scope.network(spec),
        Network::None => "none".to_owned(),
    };
    let container = ContainerCreateBody {
        hostname: Some(regent_runtime::HOST_NAME.to_owned()),
        image: Some(image.to_string()),
        user: requested_user(&spec.container.security).map(|user| user.to_string()),
        env: Some(env),
        stop_timeout: Some(spec.grace().as_secs().cast_signed()),
        // Without a command, the image's entry point runs with the template's arguments.
        entrypoint: (!spec.command.is_empty()).then(|| vec![spec.command.clone()]),
        cmd: (!spec.args.is_empty()).then(|| spec.args.clone()),
        labels: Some(scope.container_labels(spec, &record)),
        host_config: Some(host_config(options, engine_info, spec, &network, mounts, regent)?),
        networking_config: Some(NetworkingConfig {
            endpoints_config: Some(HashMap::from([(network, endpoint(spec))])),
        }),
        ..ContainerCreateBody::default()
    };
    if needs_filter(spec)
        && let Some(host) = &container.host_config
    {
        check_filter(engine_info, host)?;
    }
    Ok(ContainerPlan { volumes, container })
}

/// Returns whether any destination is closed to a session with a network. The networks of users have no IPv6.
pub(crate) fn needs_filter(spec: &StartSpec) -> bool {
    let is_all = |network: &Cidr| network.0.addr().is_ipv4() && network.0.prefix_len() == 0;
    match spec.network {
        Network::Restricted => true,
        Network::Public => !spec.allowed_networks.iter().any(is_all),
        Network::Outbound | Network::None => false,
    }
}

/// Rejects settings with which a session could get around its packet filter.
fn check_filter(engine: &EngineInfo, host: &HostConfig) -> Result<(), String> {
    let runtime = host.runtime.as_ref().or(engine.default_runtime.as_ref());
    let runtime = runtime.filter(|name| !FILTERED_RUNTIMES.contains(&name.as_str()));
    let capability = host
        .cap_add
        .iter()
        .flatten()
        .find(|name| UNFILTERED_CAPABILITIES.contains(&name.as_str()));
    runtime.or(capability).map_or(Ok(()), |name| {
        Err(format!("`network: public`, the default, and `restricted` cannot be enforced with {name}; set `network: none` or `network: outbound` in the template"))
    })
}

/// Removes the program and its arguments from a container, and returns them.
pub(crate) fn take_command(
    container: &mut ContainerCreateBody,
    image: ImageConfig,
) -> Result<Vec<String>, String> {
    let mut entrypoint = container.entrypoint.take();
    let mut arguments = container.cmd.take();
    // As in the engine, the image's arguments apply only together with the image's entry point.
    if entrypoint.is_none() {
        entrypoint = image.entrypoint.filter(|words| *words != [""]);
        arguments = arguments.or(image.cmd);
    }
    let mut words = entrypoint.unwrap_or_default();
    words.extend(arguments.unwrap_or_default());
    if words.is_empty() {
        return Err("neither the template nor its image has a command".to_owned());
    }
    Ok(words)
}

/// Returns the settings of a container in its network.
fn endpoint(spec: &StartSpec) -> EndpointSettings {
    EndpointSettings {
        aliases: (spec.network != Network::None).then(|| vec![alias(spec)]),
        ..EndpointSettings::default()
    }
}

/// Returns the name under which the containers of its network find a session. The owner of a locked session must not choose it,
/// because it hides a server of that name.
fn alias(spec: &StartSpec) -> String {
    if spec.is_locked {
        format!("regent-{}", spec.home.id)
    } else {
        spec.session.to_string()
    }
}

fn host_config(
    options: &DockerOptions,
    engine_info: &EngineInfo,
    spec: &StartSpec,
    network: &str,
    mounts: Vec<Mount>,
    regent: &RegentImage,
) -> Result<HostConfig, String> {
    let security = &spec.container.security;
    let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
    let memory = spec.memory_bytes.map(signed);
    let capabilities =
        requested_capabilities(security, &options.allowed_capabilities, "docker-allow-capability")?;
    let tmpfs = HashMap::from(["/tmp", "/run"].map(|at| (at.to_owned(), "rw,exec,nosuid,nodev".to_owned())));
    let log = HostConfigLogConfig {
        // `json-file` replaces bytes that are not UTF-8, and characters at which it splits a long line.
        typ: Some("local".to_owned()),
        config: Some(HashMap::from([
            ("max-size".to_owned(), LOG_FILE_SIZE.to_owned()),
            ("max-file".to_owned(), "2".to_owned()),
            ("compress".to_owned(), "false".to_owned()),
        ])),
    };
    Ok(HostConfig {
        network_mode: Some(network.to_owned()),
        runtime: runtime(options, security.runtime.as_ref())?,
        mounts: Some(mounts),
        volumes_from: Some(vec![format!("{}:ro", regent.holder)]),
        cpu_shares: spec.reserved_cpu_milli().map(|milli| signed(cpu_shares(milli))),
        // The engine rejects less than a hundredth of a processor.
        nano_cpus: spec
            .cpu_milli
            .map(|milli| engine_info.cores.map_or(milli, |cores| milli.min(cores * 1000)))
            .map(|milli| i64::try_from(milli.max(10).saturating_mul(1_000_000)).unwrap_or(i64::MAX)),
        memory,
        // The same value as `memory` disables swap. Otherwise the session could use more than its limit.
        memory_swap: memory,
        shm_size: spec.shm_bytes().map(signed),
        oom_score_adj: Some(regent_runtime::OOM_SCORE_ADJ),
        pids_limit: Some(i64::from(options.pids_limit)),
        // The control plane decides whether to start the session again after an exit. A restart by the engine would
        // hide the exit, and the container could then run beside the next start.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        privileged: Some(false),
        cap_drop: Some(vec!["ALL".to_owned()]),
        cap_add: Some(capabilities),
        security_opt: Some(vec!["no-new-privileges".to_owned()]),
        readonly_rootfs: Some(security.read_only_root_filesystem),
        tmpfs: security.read_only_root_filesystem.then_some(tmpfs),
        ipc_mode: Some("private".to_owned()),
        publish_all_ports: Some(false),
        log_config: engine_info.logs_to_json_files.then_some(log),
        ..HostConfig::default()
    })
}

/// Returns limits below the engine's defaults, which an engine without root cannot raise.
///
/// The kernel counts signals and message queues for each Unix user, across containers. So a session gets only a share, and
/// the rest is a reserve for the machine's own programs, and for the timers of watchdogs.
pub(crate) fn ulimits(spec: &StartSpec, defaults: HardLimits) -> Vec<ResourcesUlimits> {
    let quarters = if spec.exclusive.is_some() { 3 } else { 2 };
    let limits = [
        ("nofile", defaults.open_files.map(|all| all.min(MAX_FILES))),
        (
            "sigpending",
            defaults.queued_signals.map(|all| all / 4 * quarters),
        ),
        ("msgqueue", defaults.message_queue_bytes.map(|all| all / 2)),
        // The machine would store the dumps, outside of the session's limits.
        ("core", Some(0)),
    ];
    let limits = limits.into_iter().filter(|(_, limit)| limit.is_some());
    limits
        .map(|(name, limit)| ResourcesUlimits {
            name: Some(name.to_owned()),
            soft: limit,
            hard: limit,
        })
        .collect()
}

/// Returns the container runtime, or an error for one that the agent does not allow.
fn runtime(options: &DockerOptions, requested: Option<&String>) -> Result<Option<String>, String> {
    match requested {
        Some(name) if !options.allowed_runtimes.contains(name) => Err(format!(
            "the template requests runtime {name}, which this agent does not allow (docker-allow-runtime)"
        )),
        _ => Ok(requested.cloned()),
    }
}

/// Returns a port in the engine's notation, such as `3000/tcp`.
fn port_name(port: &ManifestPort) -> Result<String, String> {
    let protocol = port.protocol.to_ascii_lowercase();
    match protocol.as_str() {
        _ if port.container_port == 0 => Err("port 0 is not valid".to_owned()),
        "tcp" | "udp" | "sctp" => Ok(format!("{}/{protocol}", port.container_port)),
        "" => Ok(format!("{}/tcp", port.container_port)),
        _ => Err(format!(
            "unknown protocol {:?}: use TCP, UDP or SCTP",
            port.protocol
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use bollard::models::MountType;
    use regent_runtime::{ContainerSpec, PortSpec};
    use regent_types::template::{ManifestMount, ManifestSecurity};
    use regent_types::{AgentId, ClusterId, FencingToken, SessionName, StartId, TemplateName, UserName};

    use super::*;

    fn spec() -> StartSpec {
        StartSpec {
            network: regent_types::template::Network::Public,
            has_default_network: true,
            allowed_networks: Vec::new(),
            session: SessionName::new("alice-web-1").unwrap(),
            start_id: StartId::new(1, 3),
            token: FencingToken(7),
            agent: AgentId::new("a").unwrap(),
            user: UserName::new("Alice@example.org").unwrap(),
            user_id: regent_types::UserId(1),
            template: TemplateName::new("web").unwrap(),
            image: Some("web:1".to_owned()),
            command: String::new(),
            args: vec![],
            env: BTreeMap::from([
                ("A".to_owned(), "b".to_owned()),
                ("REGENT_AGENT".to_owned(), "spoofed".to_owned()),
            ]),
            cpu_milli: Some(250),
            cpu_request_milli: None,
            gpus: 0,
            folders: Vec::new(),
            memory_bytes: Some(64 << 20),
            generation: 1,
            home: regent_runtime::HomeSpec {
                id: regent_types::HomeId(2),
                may_create: true,
                is_persistent: false,
            },
            exclusive: None,
            is_automatic_restart: false,
            runs_once: false,
            disk: None,
            port: Some(PortSpec {
                container_port: Some(3000),
                ready_timeout: Duration::ZERO,
            }),
            hibernate: None,
            container: ContainerSpec {
                ports: vec![ManifestPort {
                    name: String::new(),
                    container_port: 3000,
                    protocol: "TCP".to_owned(),
                    app_protocol: regent_types::template::AppProtocol::Http,
                    ..Default::default()
                }],
                ..ContainerSpec::default()
            },
            is_locked: false,
            literal_variables: [].into(),
            stop_timeout: None,
            health_check: None,
        }
    }

    fn options() -> DockerOptions {
        DockerOptions::new(AgentId::new("a").unwrap(), "/nowhere", "regent")
    }

    fn planned(options: &DockerOptions, spec: &StartSpec) -> Result<ContainerPlan, String> {
        let engine_info = EngineInfo {
            cores: None,
            default_runtime: None,
            root: "/var/lib/docker".into(),
            socket: Some("/run/docker.sock".into()),
            logs_to_json_files: true,
            has_init: true,
            uses_containerd_store: false,
            deadlines: None,
        };
        let scope = Scope {
            agent: options.agent.clone(),
            cluster: ClusterId::new("c").unwrap(),
        };
        let regent = RegentImage {
            name: "regent-own:1".parse().unwrap(),
            holder: "holder".to_owned(),
            command: Vec::new(),
        };
        plan(
            options,
            &engine_info,
            &scope,
            spec,
            &"web:1".parse().unwrap(),
            &regent,
        )
    }

    #[test]
    fn public_network_is_refused_where_its_filter_would_not_hold() {
        for (runtime, capability, is_accepted) in [
            ("runc", "CHOWN", true),
            ("kata", "CHOWN", false),
            ("runc", "NET_RAW", false),
            ("runc", "NET_ADMIN", false),
        ] {
            let engine = EngineInfo {
                default_runtime: Some(runtime.to_owned()),
                ..EngineInfo::default()
            };
            let host = HostConfig {
                cap_add: Some(vec![capability.to_owned()]),
                ..HostConfig::default()
            };
            assert_eq!(
                check_filter(&engine, &host).is_ok(),
                is_accepted,
                "{runtime} {capability}"
            );
        }
    }

    #[test]
    fn container_is_isolated_from_the_host_and_limited() {
        let plan = planned(&options(), &spec()).unwrap();
        let host = plan.container.host_config.unwrap();
        assert_eq!(host.privileged, Some(false));
        assert_eq!(host.cap_drop.unwrap(), ["ALL"]);
        assert_eq!(host.cap_add.unwrap(), [""; 0]);
        assert_eq!(host.security_opt.unwrap(), ["no-new-privileges"]);
        assert!(
            host.network_mode
                .unwrap()
                .starts_with("regent-alice-example-org-1-")
        );
        assert_eq!(host.volumes_from.unwrap(), ["holder:ro"]);
        assert_eq!(host.ipc_mode.as_deref(), Some("private"));
        assert!(host.pid_mode.is_none() && host.uts_mode.is_none() && host.userns_mode.is_none());
        assert!(host.binds.is_none() && host.devices.is_none());
        assert_eq!(
            (host.nano_cpus, host.memory, host.memory_swap),
            (Some(250_000_000), Some(64 << 20), Some(64 << 20))
        );
        assert_eq!(host.pids_limit, Some(512));
        assert_eq!((host.port_bindings, host.publish_all_ports), (None, Some(false)));
        assert_eq!(host.restart_policy.unwrap().name, Some(RestartPolicyNameEnum::NO));
        assert!(host.log_config.is_some());
        let env = plan.container.env.unwrap();
        assert!(env.contains(&"A=b".to_owned()) && env.contains(&"REGENT_AGENT=a".to_owned()));
        assert!(!env.contains(&"REGENT_AGENT=spoofed".to_owned()), "{env:?}");
        assert_eq!((plan.container.entrypoint, plan.container.cmd), (None, None));
    }

    #[test]
    fn command_replaces_the_entry_point_and_args_alone_do_not() {
        let with = |command: &str, args: &[&str]| {
            let spec = StartSpec {
                command: command.to_owned(),
                args: args.iter().map(|word| (*word).to_owned()).collect(),
                ..spec()
            };
            let container = planned(&options(), &spec).unwrap().container;
            (
                container.entrypoint.unwrap_or_default(),
                container.cmd.unwrap_or_default(),
            )
        };
        assert_eq!(
            with("sh", &["-c", "x"]),
            (vec!["sh".to_owned()], vec!["-c".to_owned(), "x".to_owned()])
        );
        assert_eq!(with("", &["x"]), (vec![], vec!["x".to_owned()]));
    }

    #[test]
    fn capabilities_must_be_allowed_by_the_agent() {
        let asking = |capability: &str| StartSpec {
            container: ContainerSpec {
                security: ManifestSecurity {
                    capabilities: vec![capability.to_owned()],
                    ..ManifestSecurity::default()
                },
                ..ContainerSpec::default()
            },
            ..spec()
        };
        let refused = planned(&options(), &asking("cap_sys_admin")).unwrap_err();
        assert!(
            refused.contains("SYS_ADMIN") && refused.contains("docker-allow-capability"),
            "{refused}"
        );
        let allowing = DockerOptions {
            allowed_capabilities: vec!["NET_BIND_SERVICE".to_owned()],
            ..options()
        };
        let plan = planned(&allowing, &asking("CAP_NET_BIND_SERVICE")).unwrap();
        assert_eq!(
            plan.container.host_config.unwrap().cap_add.unwrap(),
            ["NET_BIND_SERVICE"]
        );
        planned(&allowing, &asking("NET_ADMIN")).unwrap_err();

        let mut root = spec();
        root.container.security.start_as_root = Some(true);
        let refused = planned(&allowing, &root).unwrap_err();
        assert!(
            refused.contains("--docker-allow-capability start-as-root"),
            "{refused}"
        );
        let allowing = DockerOptions {
            allowed_capabilities: vec!["start-as-root".to_owned()],
            ..options()
        };
        let container = planned(&allowing, &root).unwrap().container;
        assert_eq!(container.user.as_deref(), Some("0"));
        assert_eq!(container.host_config.unwrap().cap_add.unwrap().len(), 7);
        for name in ["NET_RAW", "ALL"] {
            planned(&allowing, &asking(name)).unwrap_err();
        }
    }

    #[test]
    fn folder_with_the_socket_of_an_engine_is_rejected() {
        let base = tempfile::tempdir().unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(base.path().join("socket")).unwrap();
        let asking = |source: &str| {
            let folders = vec![regent_runtime::FolderMount {
                name: "data".to_owned(),
                source: source.to_owned(),
                mount_path: "/data".to_owned(),
                is_writable: false,
            }];
            planned(&options(), &StartSpec { folders, ..spec() })
        };
        let inside = |name: &str| base.path().join(name).to_str().unwrap().to_owned();
        let plan = asking(&inside("data")).unwrap();
        let mounts = plan.container.host_config.unwrap().mounts.unwrap();
        assert_eq!(
            (mounts[1].typ, mounts[1].read_only),
            (Some(MountType::BIND), Some(true))
        );
        assert_eq!(mounts[1].bind_options.as_ref().unwrap().non_recursive, Some(true));
        for socket in ["/run", &inside("socket")] {
            let refused = asking(socket).unwrap_err();
            assert!(refused.contains("socket"), "{socket}: {refused}");
        }
    }

    #[test]
    fn protected_paths_and_second_homes_are_rejected() {
        let asking = |places: &[(&str, &str)]| {
            let mount = |(name, at): &(&str, &str)| ManifestMount {
                name: (*name).to_owned(),
                mount_path: (*at).to_owned(),
                read_only: false,
            };
            let container = ContainerSpec {
                mounts: places.iter().map(mount).collect(),
                ..ContainerSpec::default()
            };
            planned(&options(), &StartSpec { container, ..spec() }).map(drop)
        };
        asking(&[("home", "/home/me"), ("data", "/data")]).unwrap();
        for bad in [
            "/",
            "data",
            "/proc",
            "/proc/sys",
            "/sys/fs/cgroup",
            "/dev/shm",
            "/.regent",
            "/x/../proc",
        ] {
            asking(&[("data", bad)]).unwrap_err();
        }
        assert!(
            asking(&[("home", "/a"), ("user-home", "/b")])
                .unwrap_err()
                .contains("more than once")
        );
    }
}
