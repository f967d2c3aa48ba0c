//! Tunnel targets. A tunnel carries bytes between a client at a manager and a task's container on any node, or the node
//! itself.

/// The target of a tunnel; inside a container unless noted otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelEnd {
    /// A new process started for the tunnel (exec).
    Program(TunnelProgram),
    /// The container's main process.
    Attach {
        /// Also attach stdin.
        stdin: bool,
    },
    /// A TCP port, as seen from inside the container.
    Port(u16),
    /// Copies files out as a tar archive whose first entry is the given path.
    CopyOut {
        /// The source path in the container.
        path: String,
        /// Follow a symbolic link at that path.
        follow_link: bool,
    },
    /// Extracts an archive. The tunnel ends when all files are written.
    CopyIn {
        /// The destination path in the container.
        path: String,
        /// The path is a directory to extract into; otherwise the first entry is extracted as the path itself.
        within: bool,
    },
    /// The node's network diagnostics, as JSON.
    Examination {
        /// Also repair the problems found.
        repair: bool,
    },
}

/// A program to be run in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelProgram {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Additional environment variables: `NAME=value`.
    pub env: Vec<String>,
    /// `user[:group]`; `None` for the container's.
    pub user: Option<String>,
    /// The working directory; `None`: the container's.
    pub working_dir: Option<String>,
    /// Allocate a TTY.
    pub tty: bool,
    /// Rows and columns of the terminal, as far as they are known.
    pub terminal_size: Option<(u16, u16)>,
    /// Attach stdin to the tunnel.
    pub stdin: bool,
    /// Run with all capabilities and no seccomp filter.
    pub privileged: bool,
    /// Detach once the process has started.
    pub detached: bool,
}
