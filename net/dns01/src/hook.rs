//! A user's HTTP server that changes the records. The requests are those of lego's `httpreq` provider in its default mode.

use hickory_proto::rr::Name;
use reqwest::{StatusCode, Url};
use serde_json::json;
use skep_http::ClientSettings;

use crate::fields::Fields;
use crate::http::{Endpoint, parse_token, parse_url};
use crate::{Change, Error, Result, display_name};

pub(crate) struct Hook {
    url: Url,
    credentials: Option<Credentials>,
}

enum Credentials {
    Basic { username: String, password: String },
    Bearer(String),
}

impl Hook {
    pub(crate) fn parse(fields: &mut Fields<'_>) -> Result<Self> {
        let url = fields.required("url", "an https:// or http:// URL without a user or a fragment", parse_url)?;
        let username =
            fields.optional("username", "a name without a colon", |text| (!text.contains(':')).then_some(text))?;
        let password = fields.optional("password", "the user's password", Some)?;
        let credentials = match (username, password, fields.optional("token", "ASCII without spaces", parse_token)?) {
            (Some(username), Some(password), None) => {
                Some(Credentials::Basic { username: username.to_owned(), password: password.to_owned() })
            }
            (None, None, token) => token.map(Credentials::Bearer),
            _ => return Err(Error::new("set either both username and password, or token")),
        };
        Ok(Self { url, credentials })
    }

    pub(crate) async fn apply(
        &self,
        settings: &ClientSettings,
        change: Change,
        name: &Name,
        txt_value: &str,
    ) -> Result<()> {
        let endpoint = Endpoint::new(settings, "the DNS hook", &self.url)?;
        let action = match change {
            Change::Add => "present",
            Change::Remove => "cleanup",
        };
        let request = endpoint.post(&[action], &json!({"fqdn": name.to_ascii(), "value": txt_value}));
        let request = match &self.credentials {
            Some(Credentials::Basic { username, password }) => request.basic_auth(username, Some(password)),
            Some(Credentials::Bearer(token)) => request.bearer_auth(token),
            None => request,
        };
        // The body is not shown, because error pages often quote the request.
        let (status, _) = endpoint.send(request).await?;
        let remedy = match status {
            _ if status.is_success() => return Ok(()),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "check the secret's credentials",
            StatusCode::NOT_FOUND => "check the secret's url",
            _ => "see its log",
        };
        Err(Error::new(format!("the DNS hook answers {status} to /{action} for {}: {remedy}", display_name(name))))
    }
}
