//! A minimal client of containerd's CRI service.
//!
//! The messages declare only the fields in use, with the tags of the published CRI; protobuf skips the rest.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nydus_test_support::wait;
use tonic::transport::{Channel, Endpoint, Uri};

mod message {
    use prost::Message;

    #[derive(Clone, PartialEq, Message)]
    pub(super) struct ImageSpec {
        #[prost(string, tag = "1")]
        pub(super) image: String,
        #[prost(map = "string, string", tag = "2")]
        pub(super) annotations: std::collections::HashMap<String, String>,
    }
    impl ImageSpec {
        pub(super) fn of(image: &str) -> Self {
            Self {
                image: image.to_owned(),
                ..Self::default()
            }
        }
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct PullImage {
        #[prost(message, optional, tag = "1")]
        pub(super) image: Option<ImageSpec>,
        #[prost(message, optional, tag = "2")]
        pub(super) auth: Option<Auth>,
        #[prost(message, optional, tag = "3")]
        pub(super) sandbox: Option<SandboxConfig>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Auth {
        #[prost(string, tag = "1")]
        pub(super) username: String,
        #[prost(string, tag = "2")]
        pub(super) password: String,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct ImageRef {
        #[prost(string, tag = "1")]
        pub(super) image_ref: String,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Images {
        #[prost(message, repeated, tag = "1")]
        pub(super) images: Vec<Image>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Image {
        #[prost(string, repeated, tag = "2")]
        pub(super) repo_tags: Vec<String>,
        #[prost(uint64, tag = "4")]
        pub(super) size: u64,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Metadata {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(string, tag = "2")]
        pub(super) uid: String,
        #[prost(string, tag = "3")]
        pub(super) namespace: String,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct NamespaceOptions {
        #[prost(int32, tag = "1")]
        pub(super) network: i32,
        #[prost(int32, tag = "2")]
        pub(super) pid: i32,
        #[prost(message, optional, tag = "5")]
        pub(super) users: Option<UserNamespace>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct UserNamespace {
        #[prost(message, repeated, tag = "2")]
        pub(super) uids: Vec<IdMapping>,
        #[prost(message, repeated, tag = "3")]
        pub(super) gids: Vec<IdMapping>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct IdMapping {
        #[prost(uint32, tag = "1")]
        pub(super) host_id: u32,
        #[prost(uint32, tag = "3")]
        pub(super) length: u32,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct ContainerSecurity {
        #[prost(message, optional, tag = "3")]
        pub(super) namespaces: Option<NamespaceOptions>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct LinuxContainer {
        #[prost(message, optional, tag = "2")]
        pub(super) security: Option<ContainerSecurity>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct SandboxSecurity {
        #[prost(message, optional, tag = "1")]
        pub(super) namespaces: Option<NamespaceOptions>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct LinuxSandbox {
        #[prost(message, optional, tag = "2")]
        pub(super) security: Option<SandboxSecurity>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct SandboxConfig {
        #[prost(message, optional, tag = "1")]
        pub(super) metadata: Option<Metadata>,
        #[prost(string, tag = "3")]
        pub(super) log_directory: String,
        #[prost(message, optional, tag = "8")]
        pub(super) linux: Option<LinuxSandbox>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct RunSandbox {
        #[prost(message, optional, tag = "1")]
        pub(super) config: Option<SandboxConfig>,
        #[prost(string, tag = "2")]
        pub(super) handler: String,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Exec {
        #[prost(string, tag = "1")]
        pub(super) container: String,
        #[prost(string, repeated, tag = "2")]
        pub(super) command: Vec<String>,
        #[prost(int64, tag = "3")]
        pub(super) timeout: i64,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Executed {
        #[prost(bytes, tag = "1")]
        pub(super) stdout: Vec<u8>,
        #[prost(bytes, tag = "2")]
        pub(super) stderr: Vec<u8>,
        #[prost(int32, tag = "3")]
        pub(super) code: i32,
    }
    /// Any message whose first field is an id.
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Id {
        #[prost(string, tag = "1")]
        pub(super) id: String,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Sandboxes {
        #[prost(message, repeated, tag = "1")]
        pub(super) items: Vec<Id>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct ContainerMetadata {
        #[prost(string, tag = "1")]
        pub(super) name: String,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct ContainerConfig {
        #[prost(message, optional, tag = "1")]
        pub(super) metadata: Option<ContainerMetadata>,
        #[prost(message, optional, tag = "2")]
        pub(super) image: Option<ImageSpec>,
        #[prost(string, repeated, tag = "3")]
        pub(super) command: Vec<String>,
        #[prost(string, tag = "11")]
        pub(super) log_path: String,
        #[prost(message, optional, tag = "15")]
        pub(super) linux: Option<LinuxContainer>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct CreateContainer {
        #[prost(string, tag = "1")]
        pub(super) sandbox: String,
        #[prost(message, optional, tag = "2")]
        pub(super) config: Option<ContainerConfig>,
        #[prost(message, optional, tag = "3")]
        pub(super) sandbox_config: Option<SandboxConfig>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Status {
        #[prost(int32, tag = "3")]
        pub(super) state: i32,
        #[prost(int32, tag = "7")]
        pub(super) exit_code: i32,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct StatusResponse {
        #[prost(message, optional, tag = "1")]
        pub(super) status: Option<Status>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Empty {}
}

/// `ContainerState::CONTAINER_EXITED`.
const EXITED: i32 = 2;
/// `NamespaceMode::POD`: the pod has a network of its own.
const POD: i32 = 0;
/// `NamespaceMode::NODE`: the pod uses the host's network.
const NODE: i32 = 2;
/// `NamespaceMode::CONTAINER`: the container has a private PID namespace.
const CONTAINER: i32 = 1;

/// A connection to the CRI service of a containerd.
#[derive(Debug, Clone)]
pub struct Cri {
    channel: Channel,
    logs: PathBuf,
    handler: String,
    users: Option<message::UserNamespace>,
}

/// A container and its pod.
#[derive(Debug, Clone)]
pub struct Container {
    id: String,
    sandbox: String,
    log: PathBuf,
}

impl Container {
    /// Returns the container ID.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns where its root is mounted while it runs, given the directory of its containerd.
    pub fn root(&self, containerd: &Path) -> PathBuf {
        containerd
            .join("state/io.containerd.runtime.v2.task/k8s.io")
            .join(&self.id)
            .join("rootfs")
    }
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// Exit code.
    pub code: i32,
    /// Standard output and error.
    pub output: String,
}

impl Cri {
    /// Connects to `socket`; container logs go below `logs`.
    pub async fn connect(socket: &Path, logs: &Path) -> Result<Self> {
        let socket = socket.to_owned();
        let channel = Endpoint::from_static("http://cri.invalid")
            .connect_with_connector(tower_04::service_fn(move |_: Uri| {
                tokio::net::UnixStream::connect(socket.clone())
            }))
            .await
            .context("connecting to containerd")?;
        std::fs::create_dir_all(logs)?;
        Ok(Self {
            channel,
            logs: logs.to_owned(),
            handler: String::new(),
            users: None,
        })
    }

    /// Runs pods under this runtime handler, as a RuntimeClass does.
    #[must_use]
    pub fn with_handler(self, handler: &str) -> Self {
        Self {
            handler: handler.to_owned(),
            ..self
        }
    }

    /// Runs pods as `hostUsers: false` does. They need a CNI plugin.
    #[must_use]
    pub fn with_user_namespace(self) -> Self {
        let ids = vec![message::IdMapping {
            host_id: 200_000,
            length: 65_536,
        }];
        Self {
            users: Some(message::UserNamespace {
                uids: ids.clone(),
                gids: ids,
            }),
            ..self
        }
    }

    async fn call<Q, A>(&self, service: &str, verb: &str, request: Q) -> Result<A>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let channel = self.channel.clone();
        let path = format!("/runtime.v1.{service}/{verb}");
        let answered = wait::until_async("CRI to be initialized", async move || {
            let mut client = tonic::client::Grpc::new(channel.clone());
            client.ready().await.context("containerd is not ready")?;
            let path = path.parse().expect("service and verb make a path");
            let codec = tonic::codec::ProstCodec::default();
            match client.unary(tonic::Request::new(request.clone()), path, codec).await {
                // containerd accepts calls before CRI is initialized.
                Err(status) if status.message().contains("not initialized yet") => Ok(None),
                response => anyhow::Ok(Some(response?.into_inner())),
            }
        });
        answered.await.with_context(|| format!("calling {verb}"))
    }

    /// Pulls an image with the snapshotter that CRI is configured for.
    pub async fn pull(&self, image: &str) -> Result<()> {
        self.pull_with(image, None, None).await
    }

    /// Pulls an image for the pod with this name in the namespace `team`.
    pub async fn pull_for(&self, pod: &str, image: &str) -> Result<()> {
        let metadata = message::Metadata {
            name: pod.into(),
            uid: format!("uid-{pod}"),
            namespace: "team".into(),
        };
        let sandbox = message::SandboxConfig {
            metadata: Some(metadata),
            ..Default::default()
        };
        self.pull_with(image, None, Some(sandbox)).await
    }

    /// Pulls an image with credentials, as kubelet does with a pull secret.
    pub async fn pull_as(&self, image: &str, user: &str, password: &str) -> Result<()> {
        self.pull_with(
            image,
            Some(message::Auth {
                username: user.to_owned(),
                password: password.to_owned(),
            }),
            None,
        )
        .await
    }

    async fn pull_with(
        &self,
        image: &str,
        auth: Option<message::Auth>,
        sandbox: Option<message::SandboxConfig>,
    ) -> Result<()> {
        let request = message::PullImage {
            image: Some(message::ImageSpec::of(image)),
            auth,
            sandbox,
        };
        let response: message::ImageRef = self.call("ImageService", "PullImage", request).await?;
        ensure!(!response.image_ref.is_empty(), "pulling {image} gave no image");
        Ok(())
    }

    /// Starts `command` in a container of `image`, in a new pod.
    pub async fn start(&self, name: &str, image: &str, command: &[&str]) -> Result<Container> {
        let container = self.create(name, image, command).await?;
        self.launch(&container).await?;
        Ok(container)
    }

    /// Creates a container for `command`, in a new pod.
    pub async fn create(&self, name: &str, image: &str, command: &[&str]) -> Result<Container> {
        // Like kubelet's default: containers of a pod do not share a PID namespace, and do not exit with the pause
        // process.
        let namespaces = message::NamespaceOptions {
            network: if self.users.is_some() { POD } else { NODE },
            pid: CONTAINER,
            users: self.users.clone(),
        };
        let pod = message::SandboxConfig {
            metadata: Some(message::Metadata {
                name: name.into(),
                uid: name.into(),
                namespace: "shoal".into(),
            }),
            log_directory: self.logs.display().to_string(),
            linux: Some(message::LinuxSandbox {
                security: Some(message::SandboxSecurity {
                    namespaces: Some(namespaces.clone()),
                }),
            }),
        };
        let sandbox: message::Id = self
            .call(
                "RuntimeService",
                "RunPodSandbox",
                message::RunSandbox {
                    config: Some(pod.clone()),
                    handler: self.handler.clone(),
                },
            )
            .await?;
        let log = format!("{name}.log");
        let config = message::ContainerConfig {
            metadata: Some(message::ContainerMetadata { name: name.into() }),
            image: Some(message::ImageSpec::of(image)),
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            log_path: log.clone(),
            linux: Some(message::LinuxContainer {
                security: Some(message::ContainerSecurity {
                    namespaces: Some(namespaces),
                }),
            }),
        };
        let create = message::CreateContainer {
            sandbox: sandbox.id.clone(),
            config: Some(config),
            sandbox_config: Some(pod),
        };
        let container: message::Id = self.call("RuntimeService", "CreateContainer", create).await?;
        Ok(Container {
            id: container.id,
            sandbox: sandbox.id,
            log: self.logs.join(log),
        })
    }

    /// Starts a created container.
    pub async fn launch(&self, container: &Container) -> Result<()> {
        let request = message::Id {
            id: container.id.clone(),
        };
        let _: message::Empty = self.call("RuntimeService", "StartContainer", request).await?;
        Ok(())
    }

    /// Runs `command` in a running container. containerd kills it after `limit`.
    pub async fn exec(&self, container: &Container, command: &[&str], limit: Duration) -> Result<Exit> {
        let request = message::Exec {
            container: container.id.clone(),
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            timeout: i64::try_from(limit.as_secs())?,
        };
        let response: message::Executed = self.call("RuntimeService", "ExecSync", request).await?;
        let output = [response.stdout, response.stderr].concat();
        Ok(Exit {
            code: response.code,
            output: String::from_utf8_lossy(&output).into_owned(),
        })
    }

    /// Waits for a container to exit.
    pub async fn wait(&self, container: &Container, limit: Duration) -> Result<Exit> {
        let begin = Instant::now();
        loop {
            let request = message::Id {
                id: container.id.clone(),
            };
            let response: message::StatusResponse = self.call("RuntimeService", "ContainerStatus", request).await?;
            let status = response.status.context("a container has a status")?;
            if status.state == EXITED {
                return Ok(Exit {
                    code: status.exit_code,
                    output: self.output(container)?,
                });
            }
            if begin.elapsed() > limit {
                bail!(
                    "the container did not exit within {limit:?}; its output:\n{}",
                    self.output(container)?
                );
            }
            // Benches time this wait, so its pauses do not grow.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns a container's output so far.
    pub fn output(&self, container: &Container) -> Result<String> {
        let text = std::fs::read_to_string(&container.log)?;
        // Each line is `time stream tag text`; the tag `P` marks a partial line.
        let mut output = String::new();
        for line in text.lines() {
            let mut words = line.splitn(4, ' ').skip(2);
            let tag = words.next().unwrap_or_default();
            let rest = words.next().unwrap_or_default();
            output.push_str(rest);
            if tag != "P" {
                output.push('\n');
            }
        }
        Ok(output)
    }

    /// Removes a container and its pod, running or not.
    pub async fn remove(&self, container: Container) -> Result<()> {
        for (verb, id) in [
            ("StopContainer", &container.id),
            ("RemoveContainer", &container.id),
            ("StopPodSandbox", &container.sandbox),
            ("RemovePodSandbox", &container.sandbox),
        ] {
            let _: message::Empty = self
                .call("RuntimeService", verb, message::Id { id: id.clone() })
                .await?;
        }
        Ok(())
    }

    /// Removes all pods, also those whose container has failed to start.
    pub async fn remove_pods(&self) -> Result<()> {
        let pods: message::Sandboxes = self.call("RuntimeService", "ListPodSandbox", message::Empty {}).await?;
        for pod in pods.items {
            for verb in ["StopPodSandbox", "RemovePodSandbox"] {
                let _: message::Empty = self.call("RuntimeService", verb, pod.clone()).await?;
            }
        }
        Ok(())
    }

    /// Returns the size of an image in the list that kubelet's image collection uses.
    pub async fn image_size(&self, image: &str) -> Result<u64> {
        let list: message::Images = self
            .call("ImageService", "ListImages", message::Empty::default())
            .await?;
        let found = list
            .images
            .iter()
            .find(|listed| listed.repo_tags.iter().any(|tag| tag == image));
        Ok(found.with_context(|| format!("{image} is not listed"))?.size)
    }

    /// Whether the image is present for a caller that names no pod, as when kubelet asks for the image's user.
    pub async fn has_image(&self, image: &str) -> Result<bool> {
        self.is_present(message::ImageSpec::of(image)).await
    }

    /// Whether kubelet would start `pod` without a pull.
    pub async fn has_image_for(&self, pod: &str, image: &str) -> Result<bool> {
        let mut spec = message::ImageSpec::of(image);
        spec.annotations
            .insert("kubernetes.io/config.seen".to_owned(), pod.to_owned());
        self.is_present(spec).await
    }

    async fn is_present(&self, image: message::ImageSpec) -> Result<bool> {
        let request = message::PullImage {
            image: Some(image),
            ..Default::default()
        };
        let status: message::Images = self.call("ImageService", "ImageStatus", request).await?;
        Ok(!status.images.is_empty())
    }

    /// Removes an image.
    pub async fn remove_image(&self, image: &str) -> Result<()> {
        let request = message::PullImage {
            image: Some(message::ImageSpec::of(image)),
            ..Default::default()
        };
        let _: message::Empty = self.call("ImageService", "RemoveImage", request).await?;
        Ok(())
    }

    /// Starts a container, waits for it to exit, and removes it.
    pub async fn run(&self, name: &str, image: &str, command: &[&str]) -> Result<Exit> {
        let container = self.start(name, image, command).await?;
        let ended = self.wait(&container, Duration::from_secs(120)).await;
        self.remove(container).await?;
        ended
    }
}
