//! The types of *inert* fields: fields that Kubernetes defines, and that our structs store but do not interpret.
//!
//! A later version may start to parse such a field, so we must not store a value of the wrong type in it.
//! `tests/oracle.rs` compares this table with Kubernetes' own schema in both directions.
//!
//! The table cannot be derived from the API server's schemas. They are loaded at run time, while the public type
//! [`Shape`] consists of static function pointers.

use super::object::{Field, ObjectShape, Plain, Shape};
use super::quantity::Quantity;

fn text() -> Shape {
    String::shape()
}

fn boolean() -> Shape {
    bool::shape()
}

fn int32() -> Shape {
    i32::shape()
}

fn int64() -> Shape {
    i64::shape()
}

fn quantity() -> Shape {
    Quantity::shape()
}

fn time() -> Shape {
    Shape::Plain(Plain::Time)
}

fn int_or_percent() -> Shape {
    Shape::Plain(Plain::IntOrPercent)
}

fn any() -> Shape {
    Shape::Any
}

/// The shape of a type: `name`, `[list]` or `{map}`.
macro_rules! shape {
    ([$item:tt]) => {
        Shape::List(|| shape!($item))
    };
    ({$item:tt}) => {
        Shape::Map(|| shape!($item))
    };
    ($name:ident) => {
        $name()
    };
}

/// Defines a function for each of Kubernetes' types that returns its shape.
macro_rules! shapes {
    ($($name:ident { $($field:ident: $type:tt),* $(,)? })*) => {$(
        #[allow(non_snake_case, reason = "it is the type's name")]
        fn $name() -> Shape {
            static SHAPE: ObjectShape = ObjectShape {
                name: stringify!($name),
                fields: &[$((stringify!($field), || shape!($type))),*],
                inert: &[],
            };
            Shape::Object(&SHAPE)
        }
    )*};
}

/// Defines [`shape_of`] from a list of our structs and their inert fields.
macro_rules! inert {
    ($($name:ident { $($field:ident: $type:tt),* $(,)? })*) => {
        /// The shape of a field without effect; `None` if the object has no such field.
        pub fn shape_of(object: &str, field: &str) -> Option<Shape> {
            match object {
                $(stringify!($name) => match field {
                    $(stringify!($field) => Some(shape!($type)),)*
                    _ => None,
                },)*
                _ => None,
            }
        }
    };
}

inert! {
    Affinity { podAffinity: PodAffinity, podAntiAffinity: PodAntiAffinity }
    Condition { observedGeneration: int64 }
    Container {
        envFrom: [EnvFromSource], imagePullPolicy: text, lifecycle: Lifecycle, resizePolicy: [ContainerResizePolicy],
        restartPolicy: text, securityContext: SecurityContext, stdin: boolean, stdinOnce: boolean,
        terminationMessagePath: text, terminationMessagePolicy: text, tty: boolean, volumeDevices: [VolumeDevice],
        volumeMounts: [VolumeMount],
    }
    ContainerPort { hostIP: text }
    ContainerStatus {
        allocatedResources: {quantity}, allocatedResourcesStatus: [ResourceStatus], resources: ResourceRequirements,
        stopSignal: text, user: ContainerUser, volumeMounts: [VolumeMountStatus],
    }
    DeploymentStatus { terminatingReplicas: int32 }
    EnvVar { valueFrom: EnvVarSource }
    Event {
        action: text, eventTime: time, related: ObjectReference, reportingComponent: text, reportingInstance: text,
        series: EventSeries,
    }
    HttpGetAction { host: text, httpHeaders: [HTTPHeader], scheme: text }
    NodeAffinity { preferredDuringSchedulingIgnoredDuringExecution: [PreferredSchedulingTerm] }
    NodeSelectorTerm { matchFields: [NodeSelectorRequirement] }
    NodeSpec { configSource: NodeConfigSource, externalID: text, podCIDR: text, podCIDRs: [text], providerID: text }
    NodeStatus {
        config: NodeConfigStatus, daemonEndpoints: NodeDaemonEndpoints, features: NodeFeatures,
        images: [ContainerImage], phase: text, runtimeHandlers: [NodeRuntimeHandler], volumesAttached: [AttachedVolume],
        volumesInUse: [text],
    }
    NodeSystemInfo {
        bootID: text, containerRuntimeVersion: text, kernelVersion: text, kubeProxyVersion: text, machineID: text,
        osImage: text, swap: NodeSwapStatus, systemUUID: text,
    }
    ObjectMeta { managedFields: [ManagedFieldsEntry], selfLink: text }
    ObjectReference { fieldPath: text }
    PodSpec {
        activeDeadlineSeconds: int64, automountServiceAccountToken: boolean, dnsConfig: PodDNSConfig, dnsPolicy: text,
        enableServiceLinks: boolean, ephemeralContainers: [EphemeralContainer], hostAliases: [HostAlias],
        hostIPC: boolean, hostNetwork: boolean, hostPID: boolean, hostUsers: boolean, hostname: text,
        imagePullSecrets: [LocalObjectReference], os: PodOS, overhead: {quantity}, readinessGates: [PodReadinessGate],
        resourceClaims: [PodResourceClaim], resources: ResourceRequirements, runtimeClassName: text,
        securityContext: PodSecurityContext, serviceAccount: text, serviceAccountName: text, setHostnameAsFQDN: boolean,
        shareProcessNamespace: boolean, subdomain: text, topologySpreadConstraints: [TopologySpreadConstraint],
        volumes: [Volume],
    }
    PodStatus {
        ephemeralContainerStatuses: [ContainerStatus], hostIPs: [HostIP], observedGeneration: int64, podIPs: [PodIP],
        qosClass: text, resize: text, resourceClaimStatuses: [PodResourceClaimStatus],
    }
    Probe { grpc: GRPCAction, terminationGracePeriodSeconds: int64 }
    ReplicaSetStatus { terminatingReplicas: int32 }
    ResourceRequirements { claims: [ResourceClaim] }
    TcpSocketAction { host: text }
}

shapes! {
    AWSElasticBlockStoreVolumeSource { fsType: text, partition: int32, readOnly: boolean, volumeID: text }
    AppArmorProfile { localhostProfile: text, type: text }
    AttachedVolume { devicePath: text, name: text }
    AzureDiskVolumeSource {
        cachingMode: text, diskName: text, diskURI: text, fsType: text, kind: text, readOnly: boolean,
    }
    AzureFileVolumeSource { readOnly: boolean, secretName: text, shareName: text }
    CSIVolumeSource {
        driver: text, fsType: text, nodePublishSecretRef: LocalObjectReference, readOnly: boolean,
        volumeAttributes: {text},
    }
    Capabilities { add: [text], drop: [text] }
    CephFSVolumeSource {
        monitors: [text], path: text, readOnly: boolean, secretFile: text, secretRef: LocalObjectReference, user: text,
    }
    CinderVolumeSource { fsType: text, readOnly: boolean, secretRef: LocalObjectReference, volumeID: text }
    ClusterTrustBundleProjection {
        labelSelector: LabelSelector, name: text, optional: boolean, path: text, signerName: text,
    }
    ConfigMapEnvSource { name: text, optional: boolean }
    ConfigMapKeySelector { key: text, name: text, optional: boolean }
    ConfigMapNodeConfigSource { kubeletConfigKey: text, name: text, namespace: text, resourceVersion: text, uid: text }
    ConfigMapProjection { items: [KeyToPath], name: text, optional: boolean }
    ConfigMapVolumeSource { defaultMode: int32, items: [KeyToPath], name: text, optional: boolean }
    ContainerImage { names: [text], sizeBytes: int64 }
    ContainerPort { containerPort: int32, hostIP: text, hostPort: int32, name: text, protocol: text }
    ContainerResizePolicy { resourceName: text, restartPolicy: text }
    ContainerState {
        running: ContainerStateRunning, terminated: ContainerStateTerminated, waiting: ContainerStateWaiting,
    }
    ContainerStateRunning { startedAt: time }
    ContainerStateTerminated {
        containerID: text, exitCode: int32, finishedAt: time, message: text, reason: text, signal: int32,
        startedAt: time,
    }
    ContainerStateWaiting { message: text, reason: text }
    ContainerStatus {
        allocatedResources: {quantity}, allocatedResourcesStatus: [ResourceStatus], containerID: text, image: text,
        imageID: text, lastState: ContainerState, name: text, ready: boolean, resources: ResourceRequirements,
        restartCount: int32, started: boolean, state: ContainerState, stopSignal: text, user: ContainerUser,
        volumeMounts: [VolumeMountStatus],
    }
    ContainerUser { linux: LinuxContainerUser }
    DaemonEndpoint { Port: int32 }
    DownwardAPIProjection { items: [DownwardAPIVolumeFile] }
    DownwardAPIVolumeFile {
        fieldRef: ObjectFieldSelector, mode: int32, path: text, resourceFieldRef: ResourceFieldSelector,
    }
    DownwardAPIVolumeSource { defaultMode: int32, items: [DownwardAPIVolumeFile] }
    EmptyDirVolumeSource { medium: text, sizeLimit: quantity }
    EnvFromSource { configMapRef: ConfigMapEnvSource, prefix: text, secretRef: SecretEnvSource }
    EnvVar { name: text, value: text, valueFrom: EnvVarSource }
    EnvVarSource {
        configMapKeyRef: ConfigMapKeySelector, fieldRef: ObjectFieldSelector, resourceFieldRef: ResourceFieldSelector,
        secretKeyRef: SecretKeySelector,
    }
    EphemeralContainer {
        args: [text], command: [text], env: [EnvVar], envFrom: [EnvFromSource], image: text, imagePullPolicy: text,
        lifecycle: Lifecycle, livenessProbe: Probe, name: text, ports: [ContainerPort], readinessProbe: Probe,
        resizePolicy: [ContainerResizePolicy], resources: ResourceRequirements, restartPolicy: text,
        securityContext: SecurityContext, startupProbe: Probe, stdin: boolean, stdinOnce: boolean,
        targetContainerName: text, terminationMessagePath: text, terminationMessagePolicy: text, tty: boolean,
        volumeDevices: [VolumeDevice], volumeMounts: [VolumeMount], workingDir: text,
    }
    EphemeralVolumeSource { volumeClaimTemplate: PersistentVolumeClaimTemplate }
    EventSeries { count: int32, lastObservedTime: time }
    ExecAction { command: [text] }
    FCVolumeSource { fsType: text, lun: int32, readOnly: boolean, targetWWNs: [text], wwids: [text] }
    FlexVolumeSource { driver: text, fsType: text, options: {text}, readOnly: boolean, secretRef: LocalObjectReference }
    FlockerVolumeSource { datasetName: text, datasetUUID: text }
    GCEPersistentDiskVolumeSource { fsType: text, partition: int32, pdName: text, readOnly: boolean }
    GRPCAction { port: int32, service: text }
    GitRepoVolumeSource { directory: text, repository: text, revision: text }
    GlusterfsVolumeSource { endpoints: text, path: text, readOnly: boolean }
    HTTPGetAction { host: text, httpHeaders: [HTTPHeader], path: text, port: int_or_percent, scheme: text }
    HTTPHeader { name: text, value: text }
    HostAlias { hostnames: [text], ip: text }
    HostIP { ip: text }
    HostPathVolumeSource { path: text, type: text }
    ISCSIVolumeSource {
        chapAuthDiscovery: boolean, chapAuthSession: boolean, fsType: text, initiatorName: text, iqn: text,
        iscsiInterface: text, lun: int32, portals: [text], readOnly: boolean, secretRef: LocalObjectReference,
        targetPortal: text,
    }
    ImageVolumeSource { pullPolicy: text, reference: text }
    KeyToPath { key: text, mode: int32, path: text }
    LabelSelector { matchExpressions: [LabelSelectorRequirement], matchLabels: {text} }
    LabelSelectorRequirement { key: text, operator: text, values: [text] }
    Lifecycle { postStart: LifecycleHandler, preStop: LifecycleHandler, stopSignal: text }
    LifecycleHandler { exec: ExecAction, httpGet: HTTPGetAction, sleep: SleepAction, tcpSocket: TCPSocketAction }
    LinuxContainerUser { gid: int64, supplementalGroups: [int64], uid: int64 }
    LocalObjectReference { name: text }
    ManagedFieldsEntry {
        apiVersion: text, fieldsType: text, fieldsV1: {any}, manager: text, operation: text, subresource: text,
        time: time,
    }
    NFSVolumeSource { path: text, readOnly: boolean, server: text }
    NodeConfigSource { configMap: ConfigMapNodeConfigSource }
    NodeConfigStatus {
        active: NodeConfigSource, assigned: NodeConfigSource, error: text, lastKnownGood: NodeConfigSource,
    }
    NodeDaemonEndpoints { kubeletEndpoint: DaemonEndpoint }
    NodeFeatures { supplementalGroupsPolicy: boolean }
    NodeRuntimeHandler { features: NodeRuntimeHandlerFeatures, name: text }
    NodeRuntimeHandlerFeatures { recursiveReadOnlyMounts: boolean, userNamespaces: boolean }
    NodeSelectorRequirement { key: text, operator: text, values: [text] }
    NodeSelectorTerm { matchExpressions: [NodeSelectorRequirement], matchFields: [NodeSelectorRequirement] }
    NodeSwapStatus { capacity: int64 }
    ObjectFieldSelector { apiVersion: text, fieldPath: text }
    ObjectMeta {
        annotations: {text}, creationTimestamp: time, deletionGracePeriodSeconds: int64, deletionTimestamp: time,
        finalizers: [text], generateName: text, generation: int64, labels: {text}, managedFields: [ManagedFieldsEntry],
        name: text, namespace: text, ownerReferences: [OwnerReference], resourceVersion: text, selfLink: text,
        uid: text,
    }
    ObjectReference {
        apiVersion: text, fieldPath: text, kind: text, name: text, namespace: text, resourceVersion: text, uid: text,
    }
    OwnerReference {
        apiVersion: text, blockOwnerDeletion: boolean, controller: boolean, kind: text, name: text, uid: text,
    }
    PersistentVolumeClaimSpec {
        accessModes: [text], dataSource: TypedLocalObjectReference, dataSourceRef: TypedObjectReference,
        resources: VolumeResourceRequirements, selector: LabelSelector, storageClassName: text,
        volumeAttributesClassName: text, volumeMode: text, volumeName: text,
    }
    PersistentVolumeClaimTemplate { metadata: ObjectMeta, spec: PersistentVolumeClaimSpec }
    PersistentVolumeClaimVolumeSource { claimName: text, readOnly: boolean }
    PhotonPersistentDiskVolumeSource { fsType: text, pdID: text }
    PodAffinity {
        preferredDuringSchedulingIgnoredDuringExecution: [WeightedPodAffinityTerm],
        requiredDuringSchedulingIgnoredDuringExecution: [PodAffinityTerm],
    }
    PodAffinityTerm {
        labelSelector: LabelSelector, matchLabelKeys: [text], mismatchLabelKeys: [text],
        namespaceSelector: LabelSelector, namespaces: [text], topologyKey: text,
    }
    PodAntiAffinity {
        preferredDuringSchedulingIgnoredDuringExecution: [WeightedPodAffinityTerm],
        requiredDuringSchedulingIgnoredDuringExecution: [PodAffinityTerm],
    }
    PodDNSConfig { nameservers: [text], options: [PodDNSConfigOption], searches: [text] }
    PodDNSConfigOption { name: text, value: text }
    PodIP { ip: text }
    PodOS { name: text }
    PodReadinessGate { conditionType: text }
    PodResourceClaim { name: text, resourceClaimName: text, resourceClaimTemplateName: text }
    PodResourceClaimStatus { name: text, resourceClaimName: text }
    PodSecurityContext {
        appArmorProfile: AppArmorProfile, fsGroup: int64, fsGroupChangePolicy: text, runAsGroup: int64,
        runAsNonRoot: boolean, runAsUser: int64, seLinuxChangePolicy: text, seLinuxOptions: SELinuxOptions,
        seccompProfile: SeccompProfile, supplementalGroups: [int64], supplementalGroupsPolicy: text, sysctls: [Sysctl],
        windowsOptions: WindowsSecurityContextOptions,
    }
    PortworxVolumeSource { fsType: text, readOnly: boolean, volumeID: text }
    PreferredSchedulingTerm { preference: NodeSelectorTerm, weight: int32 }
    Probe {
        exec: ExecAction, failureThreshold: int32, grpc: GRPCAction, httpGet: HTTPGetAction, initialDelaySeconds: int32,
        periodSeconds: int32, successThreshold: int32, tcpSocket: TCPSocketAction, terminationGracePeriodSeconds: int64,
        timeoutSeconds: int32,
    }
    ProjectedVolumeSource { defaultMode: int32, sources: [VolumeProjection] }
    QuobyteVolumeSource { group: text, readOnly: boolean, registry: text, tenant: text, user: text, volume: text }
    RBDVolumeSource {
        fsType: text, image: text, keyring: text, monitors: [text], pool: text, readOnly: boolean,
        secretRef: LocalObjectReference, user: text,
    }
    ResourceClaim { name: text, request: text }
    ResourceFieldSelector { containerName: text, divisor: quantity, resource: text }
    ResourceHealth { health: text, resourceID: text }
    ResourceRequirements { claims: [ResourceClaim], limits: {quantity}, requests: {quantity} }
    ResourceStatus { name: text, resources: [ResourceHealth] }
    SELinuxOptions { level: text, role: text, type: text, user: text }
    ScaleIOVolumeSource {
        fsType: text, gateway: text, protectionDomain: text, readOnly: boolean, secretRef: LocalObjectReference,
        sslEnabled: boolean, storageMode: text, storagePool: text, system: text, volumeName: text,
    }
    SeccompProfile { localhostProfile: text, type: text }
    SecretEnvSource { name: text, optional: boolean }
    SecretKeySelector { key: text, name: text, optional: boolean }
    SecretProjection { items: [KeyToPath], name: text, optional: boolean }
    SecretVolumeSource { defaultMode: int32, items: [KeyToPath], optional: boolean, secretName: text }
    SecurityContext {
        allowPrivilegeEscalation: boolean, appArmorProfile: AppArmorProfile, capabilities: Capabilities,
        privileged: boolean, procMount: text, readOnlyRootFilesystem: boolean, runAsGroup: int64, runAsNonRoot: boolean,
        runAsUser: int64, seLinuxOptions: SELinuxOptions, seccompProfile: SeccompProfile,
        windowsOptions: WindowsSecurityContextOptions,
    }
    ServiceAccountTokenProjection { audience: text, expirationSeconds: int64, path: text }
    SleepAction { seconds: int64 }
    StorageOSVolumeSource {
        fsType: text, readOnly: boolean, secretRef: LocalObjectReference, volumeName: text, volumeNamespace: text,
    }
    Sysctl { name: text, value: text }
    TCPSocketAction { host: text, port: int_or_percent }
    TopologySpreadConstraint {
        labelSelector: LabelSelector, matchLabelKeys: [text], maxSkew: int32, minDomains: int32,
        nodeAffinityPolicy: text, nodeTaintsPolicy: text, topologyKey: text, whenUnsatisfiable: text,
    }
    TypedLocalObjectReference { apiGroup: text, kind: text, name: text }
    TypedObjectReference { apiGroup: text, kind: text, name: text, namespace: text }
    Volume {
        awsElasticBlockStore: AWSElasticBlockStoreVolumeSource, azureDisk: AzureDiskVolumeSource,
        azureFile: AzureFileVolumeSource, cephfs: CephFSVolumeSource, cinder: CinderVolumeSource,
        configMap: ConfigMapVolumeSource, csi: CSIVolumeSource, downwardAPI: DownwardAPIVolumeSource,
        emptyDir: EmptyDirVolumeSource, ephemeral: EphemeralVolumeSource, fc: FCVolumeSource,
        flexVolume: FlexVolumeSource, flocker: FlockerVolumeSource, gcePersistentDisk: GCEPersistentDiskVolumeSource,
        gitRepo: GitRepoVolumeSource, glusterfs: GlusterfsVolumeSource, hostPath: HostPathVolumeSource,
        image: ImageVolumeSource, iscsi: ISCSIVolumeSource, name: text, nfs: NFSVolumeSource,
        persistentVolumeClaim: PersistentVolumeClaimVolumeSource,
        photonPersistentDisk: PhotonPersistentDiskVolumeSource, portworxVolume: PortworxVolumeSource,
        projected: ProjectedVolumeSource, quobyte: QuobyteVolumeSource, rbd: RBDVolumeSource,
        scaleIO: ScaleIOVolumeSource, secret: SecretVolumeSource, storageos: StorageOSVolumeSource,
        vsphereVolume: VsphereVirtualDiskVolumeSource,
    }
    VolumeDevice { devicePath: text, name: text }
    VolumeMount {
        mountPath: text, mountPropagation: text, name: text, readOnly: boolean, recursiveReadOnly: text, subPath: text,
        subPathExpr: text,
    }
    VolumeMountStatus { mountPath: text, name: text, readOnly: boolean, recursiveReadOnly: text }
    VolumeProjection {
        clusterTrustBundle: ClusterTrustBundleProjection, configMap: ConfigMapProjection,
        downwardAPI: DownwardAPIProjection, secret: SecretProjection,
        serviceAccountToken: ServiceAccountTokenProjection,
    }
    VolumeResourceRequirements { limits: {quantity}, requests: {quantity} }
    VsphereVirtualDiskVolumeSource { fsType: text, storagePolicyID: text, storagePolicyName: text, volumePath: text }
    WeightedPodAffinityTerm { podAffinityTerm: PodAffinityTerm, weight: int32 }
    WindowsSecurityContextOptions {
        gmsaCredentialSpec: text, gmsaCredentialSpecName: text, hostProcess: boolean, runAsUserName: text,
    }
}
