//! The swarm's ACME accounts, one for each directory.

use std::time::Duration;

use skep_cluster_api::{BoundAccount, RouteAuthority, StoreAction};
use skep_cluster_model::executor::{AccountBinding, AcmeAccount, AcmeError, AcmeServer};
use skep_cluster_store::{View, create, update};

use super::backoff::after;
use super::binding::configured_binding;
use super::driver::{Driver, Interrupted};
use super::failure::{Failure, is_account_lost};
use super::settings::AcmeSettings;

/// An ACME account younger than this is never replaced. Let's Encrypt allows ten registrations in three hours.
const ACCOUNT_AGE_MIN: Duration = Duration::from_mins(30);

impl Driver {
    /// Returns the stored ACME account, and registers one first if there is none.
    pub(super) async fn account(&self, settings: &AcmeSettings) -> Result<AcmeAccount, Interrupted> {
        let started_at = self.env.clock.instant();
        let mut last_failure = self.registration.lock().await;
        let account_record = self.stored_account(settings);
        if !account_record.account_url.is_empty() {
            return Ok(credentials(&account_record, settings));
        }
        let account_binding = configured_binding(&self.store.view()).map_err(Failure::refused)?;
        let to_failure = |error| Failure::registration(error, account_binding.is_some());
        if let Some((_, error)) = last_failure.as_ref().filter(|(failed_at, _)| *failed_at > started_at) {
            return Err(to_failure(error.clone()).into());
        }
        let register_result = self.register(&settings.server, &settings.email, account_binding.as_ref()).await;
        let register_result =
            register_result.inspect_err(|error| *last_failure = Some((self.env.clock.instant(), error.clone())));
        let account = register_result.map_err(to_failure)?;
        // Retry on a write conflict with a rate limit pause or with `route retry`, so that the new account is not lost.
        loop {
            let actions = store_account(&self.store.view(), &account, &settings.email, account_binding.as_ref());
            let account_record = self.stored_account(settings);
            if !account_record.account_url.is_empty() {
                return Ok(credentials(&account_record, settings));
            }
            if self.commit(actions).await.is_ok() {
                return Ok(account);
            }
        }
    }

    pub(super) async fn register(
        &self,
        server: &AcmeServer,
        email: &str,
        account_binding: Option<&AccountBinding>,
    ) -> Result<AcmeAccount, AcmeError> {
        let register_call = match account_binding {
            Some(account_binding) => self.client()?.create_bound_account(server, email, account_binding),
            None => self.client()?.create_account(server, email),
        };
        self.request(register_call).await
    }

    /// Converts the error of an ACME request to a `Failure`. If the server no longer accepts the account, the next job registers a new one,
    /// unless the account was stored recently or has an external account binding.
    pub(super) async fn account_failure(
        &self,
        account: &AcmeAccount,
        error: AcmeError,
        settings: &AcmeSettings,
    ) -> Result<Failure, Interrupted> {
        if !is_account_lost(&error) {
            return Ok(error.into());
        }
        let account_record = self.stored_account(settings);
        if account_record.key_der != account.key_der {
            return Ok(Failure::lost_account(&error));
        }
        let (changed_ns, now_ns) = (account_record.meta.unwrap_or_default().updated_at_ns, self.env.clock.now_ns());
        let account_recently_updated =
            now_ns < after(changed_ns, ACCOUNT_AGE_MIN) && changed_ns < after(now_ns, ACCOUNT_AGE_MIN);
        // The key of an external account binding may be valid only once, so registering a new account may be impossible.
        let has_external_binding = self
            .store
            .view()
            .record::<BoundAccount>(&account_record.id)
            .is_some_and(|bound_account| bound_account.account_url == account.url);
        if account_recently_updated || has_external_binding {
            let advice = "the ACME server does not accept the swarm's account: if that lasts, replace it with \"skep route renew \
                          --all --new-account\"";
            return Ok(Failure::transient_because(advice, error));
        }
        tracing::warn!(
            directory = account_record.id,
            "the ACME server no longer accepts the account; registering a new one"
        );
        self.commit(vec![update(RouteAuthority {
            id: account_record.id,
            meta: account_record.meta,
            ..RouteAuthority::default()
        })])
        .await?;
        Ok(Failure::lost_account(&error))
    }

    /// Updates the account's email address. This is separate from certificate orders, which continue even if the server rejects the
    /// address.
    pub(super) async fn update_email(&self, settings: &AcmeSettings) -> Result<(), Interrupted> {
        let mut account_record = self.stored_account(settings);
        let account = credentials(&account_record, settings);
        let send_update = || async { self.client()?.update_email(&account, &settings.email).await };
        match self.request_despite_lag(send_update).await {
            Ok(()) => (account_record.email, account_record.backoff) = (settings.email.clone(), None),
            Err(error) => {
                // If the ACME server no longer knows the account, delay the retry beyond `ACCOUNT_AGE_MIN`. Storing the retry delay updates
                // the account record's timestamp, and an account updated more recently than that is not replaced.
                let account_is_lost = is_account_lost(&error);
                let failure = self.account_failure(&account, error, settings).await?;
                let failure = if account_is_lost { failure.with_retry_after(2 * ACCOUNT_AGE_MIN) } else { failure };
                tracing::warn!(error = failure.message, "cannot change the e-mail address of the ACME account");
                failure.record(&mut account_record.backoff, &settings.id, self.env.clock.now_ns());
            }
        }
        // This write fails with a version conflict if `account_failure` has just discarded the stored ACME account.
        self.commit(vec![update(account_record)]).await
    }

    pub(super) fn stored_account(&self, settings: &AcmeSettings) -> RouteAuthority {
        let view = self.store.view();
        view.route_authorities().get(&settings.server.directory).map(|account| (**account).clone()).unwrap_or_default()
    }
}

/// The store actions that make the given account the one used for its ACME directory.
pub(super) fn store_account(
    view: &View,
    account: &AcmeAccount,
    email: &str,
    binding: Option<&AccountBinding>,
) -> Vec<StoreAction> {
    let directory = &account.server.directory;
    let authority = RouteAuthority {
        id: directory.clone(),
        meta: view.route_authorities().get(directory).and_then(|account_record| account_record.meta),
        key_der: account.key_der.clone(),
        account_url: account.url.clone(),
        email: email.to_owned(),
        ..RouteAuthority::default()
    };
    let mut actions = vec![if authority.meta.is_some() { update(authority) } else { create(authority) }];
    let bound_account =
        binding.map(|entry| BoundAccount { account_url: account.url.clone(), key_id: entry.key_id.clone() });
    actions.extend(bound_account.map(|entry| view.put_record(directory, entry)));
    actions
}

fn credentials(account_record: &RouteAuthority, settings: &AcmeSettings) -> AcmeAccount {
    AcmeAccount {
        server: settings.server.clone(),
        url: account_record.account_url.clone(),
        key_der: account_record.key_der.clone(),
    }
}
