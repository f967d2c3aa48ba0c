//! Tunnel targets. A tunnel carries bytes between a client at a manager and a task's container on any node, or the node
//! itself.

/// Something that bytes are sent to and come from: in a container, unless it says otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelEnd {
    /// Another program, which is started for it.
    Program(TunnelProgram),
    /// The container's own program.
    Attach {
        /// Its standard input, too.
        stdin: bool,
    },
    /// A TCP port, as the container's programs see it.
    Port(u16),
    /// Files, of which an archive comes (tar), the one at the path first.
    CopyOut {
        /// In the container.
        path: String,
        /// A symbolic link there stands for what it leads to.
        follow_link: bool,
    },
    /// Files that are made of an archive. It is over when all are there.
    CopyIn {
        /// In the container.
        path: String,
        /// The path is a directory, into which all goes; otherwise the first entry is what the path is to be.
        within: bool,
    },
    /// What is wrong with the node's network, as JSON.
    Examination {
        /// What is not as it should be is put right.
        repair: bool,
    },
}

/// A program to be run in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelProgram {
    /// Program and arguments.
    pub args: Vec<String>,
    /// More of the environment: `NAME=value`.
    pub env: Vec<String>,
    /// `user[:group]`; `None` for the container's.
    pub user: Option<String>,
    /// `None` for the container's.
    pub working_dir: Option<String>,
    /// It gets a terminal.
    pub tty: bool,
    /// Rows and columns of the terminal, as far as they are known.
    pub terminal_size: Option<(u16, u16)>,
    /// It reads what is sent.
    pub stdin: bool,
    /// Every capability and no filter.
    pub privileged: bool,
    /// It is left alone once it runs.
    pub detached: bool,
}
