//! Field names from Docker's API reference that the tests of several crates check.

/// The `HostConfig` fields of a container create request.
pub const HOST_CONFIG: &str = "CpuShares Memory CgroupParent BlkioWeight BlkioWeightDevice BlkioDeviceReadBps \
                                      BlkioDeviceWriteBps BlkioDeviceReadIOps BlkioDeviceWriteIOps CpuPeriod CpuQuota \
                                      CpuRealtimePeriod CpuRealtimeRuntime CpusetCpus CpusetMems Devices \
                                      DeviceCgroupRules DeviceRequests KernelMemoryTCP MemoryReservation MemorySwap \
                                      MemorySwappiness NanoCpus OomKillDisable Init PidsLimit Ulimits CpuCount \
                                      CpuPercent IOMaximumIOps IOMaximumBandwidth Binds ContainerIDFile LogConfig \
                                      NetworkMode PortBindings RestartPolicy AutoRemove VolumeDriver VolumesFrom \
                                      Mounts ConsoleSize Annotations CapAdd CapDrop CgroupnsMode Dns DnsOptions \
                                      DnsSearch ExtraHosts GroupAdd IpcMode Cgroup Links OomScoreAdj PidMode \
                                      Privileged PublishAllPorts ReadonlyRootfs SecurityOpt StorageOpt Tmpfs UTSMode \
                                      UsernsMode ShmSize Sysctls Runtime Isolation MaskedPaths ReadonlyPaths";
