//! Docker API types for exec: `POST /containers/ID/exec`, `POST /exec/ID/start` and `GET /exec/ID/json`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::json::with_parts;

with_parts! {
    ExecRequest: other;
}

/// The body of `POST /containers/ID/exec`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct ExecRequest {
    pub user: String,
    pub privileged: bool,
    pub tty: bool,
    pub console_size: Option<[u16; 2]>,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub detach_keys: String,
    pub env: Option<Vec<String>>,
    pub working_dir: String,
    pub cmd: Option<Vec<String>>,
    /// Ignored, because the start request specifies whether to detach.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub detach: bool,
    /// Ignored, because the request path names the container.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub container: String,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// The body of `POST /exec/ID/start`. Old clients repeat the create options here, which are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StartRequest {
    pub detach: bool,
    pub tty: bool,
    pub console_size: Option<[u16; 2]>,
}

/// The response of `GET /exec/ID/json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecInspect {
    #[serde(rename = "ID")]
    pub id: String,
    pub running: bool,
    pub exit_code: Option<i32>,
    pub process_config: ProcessConfig,
    pub open_stdin: bool,
    pub open_stderr: bool,
    pub open_stdout: bool,
    pub can_remove: bool,
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    pub detach_keys: String,
    pub pid: i32,
}

/// The exec process's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessConfig {
    pub tty: bool,
    pub entrypoint: String,
    pub arguments: Vec<String>,
    pub privileged: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn exec_start_request_ignores_repeated_create_fields() {
        let body = r#"{"Detach":false,"Tty":true,"Cmd":["sh"],"AttachStdin":true,"Priority":1}"#;
        let read: StartRequest = serde_json::from_str(body).unwrap();
        assert_eq!(read, StartRequest { tty: true, ..StartRequest::default() });
    }
}
