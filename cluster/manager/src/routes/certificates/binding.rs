//! External account binding (RFC 8555, section 7.3.4): the format of its secret.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use skep_cluster_model::executor::AccountBinding;
use skep_cluster_store::View;
use skep_common::input;

use crate::routes::secrets::{find_any_secret, secret_data};

const FORMAT: &str = "write the two lines kid=KEY_ID and hmac=HMAC_KEY";

/// Parses an external account binding from a secret. The error never quotes the secret.
pub(crate) fn parse_binding(secret: &[u8]) -> Result<AccountBinding, String> {
    let text = input::decode(secret).map_err(|error| error.to_string())?;
    let (mut key_id, mut hmac) = (None, None);
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        let (field, value) = match line.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
            _ if line.is_empty() || line.starts_with('#') => continue,
            Some(("kid", value)) => (&mut key_id, value),
            Some(("hmac", value)) => (&mut hmac, value),
            _ => return Err(format!("line {number} sets neither kid nor hmac: {FORMAT}")),
        };
        if value.is_empty() || value.starts_with(['"', '\'']) {
            return Err(format!("the value in line {number} is empty or quoted: {FORMAT}"));
        }
        if field.replace(value).is_some() {
            return Err(format!("line {number} repeats a setting: {FORMAT}"));
        }
    }
    let (key_id, hmac) = key_id.zip(hmac).ok_or_else(|| format!("kid or hmac is missing: {FORMAT}"))?;
    // Certificate authorities use both the standard and the URL-safe Base64 alphabet, with and without padding.
    let hmac_key = URL_SAFE_NO_PAD.decode(hmac.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok();
    let hmac_key = hmac_key
        .filter(|key| !key.is_empty())
        .ok_or("hmac is not base64: copy the key as the certificate authority shows it")?;
    Ok(AccountBinding { key_id: key_id.to_owned(), hmac_key })
}

/// The ACME external account binding from the secret that `--acme-eab` names, if that option is set.
pub(super) fn configured_binding(view: &View) -> Result<Option<AccountBinding>, String> {
    let name = &view.proxy_options().eab_secret;
    if name.is_empty() {
        return Ok(None);
    }
    let binding = parse_binding(secret_data(find_any_secret(view, name)?)?);
    binding.map(Some).map_err(|reason| format!("secret {name}: {reason}"))
}
