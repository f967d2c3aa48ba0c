//! The swarm's ACME accounts, one for each directory.

use super::driver::{Driver, Interrupted};
use super::failure::{Failure, is_account_lost};
use super::plan::AcmeSettings;
use crate::api::RouteAuthority;
use crate::executor::AcmeAccount;
use crate::store::{create, update};

impl Driver {
    /// The stored account, which is registered first if there is none.
    pub(super) async fn account(&self, settings: &AcmeSettings) -> Result<AcmeAccount, Interrupted> {
        let began = self.env.clock.instant();
        let mut last_failure = self.registration.lock().await;
        let stored = self.stored_account(settings);
        if !stored.account_url.is_empty() {
            return Ok(credentials(&stored, settings));
        }
        if let Some((_, error)) = last_failure.as_ref().filter(|(failed, _)| *failed > began) {
            return Err(error.clone().into());
        }
        let created = self.request(self.client()?.create_account(&settings.server, &settings.email)).await;
        let account = created.inspect_err(|error| *last_failure = Some((self.env.clock.instant(), error.clone())))?;
        let authority = RouteAuthority {
            id: settings.server.directory.clone(),
            meta: stored.meta,
            key_der: account.key_der.clone(),
            account_url: account.url.clone(),
            email: settings.email.clone(),
            ..RouteAuthority::default()
        };
        self.commit(vec![if stored.meta.is_some() { update(authority) } else { create(authority) }]).await?;
        Ok(account)
    }

    /// Makes the next job register a new account, unless another job has already replaced this one.
    pub(super) async fn forget_account(&self, lost: &AcmeAccount, settings: &AcmeSettings) -> Result<(), Interrupted> {
        let stored = self.stored_account(settings);
        if stored.key_der != lost.key_der {
            return Ok(());
        }
        tracing::warn!(directory = stored.id, "the ACME server no longer accepts the account; registering a new one");
        self.commit(vec![update(RouteAuthority { id: stored.id, meta: stored.meta, ..RouteAuthority::default() })])
            .await
    }

    /// Separate from orders, which go on even if the server refuses the address.
    pub(super) async fn update_email(&self, settings: &AcmeSettings) -> Result<(), Interrupted> {
        let mut stored = self.stored_account(settings);
        let account = credentials(&stored, settings);
        match self.request(async { self.client()?.update_email(&account, &settings.email).await }).await {
            Ok(()) => (stored.email, stored.backoff) = (settings.email.clone(), None),
            Err(error) if is_account_lost(&error) => return self.forget_account(&account, settings).await,
            Err(error) => {
                let failure = Failure::from(error);
                tracing::warn!(error = failure.message, "cannot change the e-mail address of the ACME account");
                failure.record(&mut stored.backoff, &settings.id, self.env.clock.now_ns());
            }
        }
        self.commit(vec![update(stored)]).await
    }

    fn stored_account(&self, settings: &AcmeSettings) -> RouteAuthority {
        let view = self.store.view();
        view.route_authorities().get(&settings.server.directory).map(|found| (**found).clone()).unwrap_or_default()
    }
}

fn credentials(stored: &RouteAuthority, settings: &AcmeSettings) -> AcmeAccount {
    AcmeAccount { server: settings.server.clone(), url: stored.account_url.clone(), key_der: stored.key_der.clone() }
}
