//! Renewals of group members, which overwrite their expiry times in the serialized group.

use futures_util::future::join_all;
use integration_tests::claims::{again, claim, eventually, with_ttl};
use lock_core::{Claim, DistributedLock, Mode, Renewal};

use crate::support::{Fixture, join};

const MINUTE: u64 = 60_000;

async fn version(fixture: &Fixture) -> i64 {
    let versions = fixture.sql("SELECT version FROM PREFIX_lock").await;
    versions[0].parse().unwrap()
}

/// 200 members are too many for one statement.
#[tokio::test]
async fn shared_renewal_extends_only_given_members_without_write_conflicts() {
    for count in [3, 200] {
        let fixture = Fixture::shared();
        let store = fixture.store().await;
        let claims = Vec::from_iter((0..count).map(|_| with_ttl(claim("k"), MINUTE)));
        join_all(claims.iter().map(|claim| join(&store, claim))).await;
        join(&store, &again(&claims[1])).await;
        let before = version(&fixture).await;

        let longer = |claim: &Claim| with_ttl(claim.with_mode(Mode::READ), 60 * MINUTE);
        for renewal in store
            .renew_all(&Vec::from_iter(claims[1..].iter().map(longer)))
            .await
        {
            assert!(
                matches!(renewal, Ok(Renewal::Renewed { grant: Some(_), .. })),
                "{renewal:?}"
            );
        }
        assert!((1..count).contains(&(version(&fixture).await - before)));
        for member in store.inspect_group(&claims[0].key).await.unwrap().members {
            let is_long = member.remaining.as_millis() > u128::from(30 * MINUTE);
            assert_eq!(is_long, member.owner != claims[0].owner);
        }
    }
}

#[tokio::test]
async fn shared_renewal_returns_gone_for_expired_or_foreign_hold() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let (expired, held) = (with_ttl(claim("k"), 300), with_ttl(claim("k"), MINUTE));
    let other = with_ttl(claim("k"), MINUTE);
    for claim in [&held, &other, &expired] {
        join(&store, claim).await;
    }
    let members = async || store.inspect_group(&held.key).await.unwrap().members;
    eventually("one lease has expired", async || members().await.len() == 2).await;
    let mut foreign_hold = held.clone();
    foreign_hold.hold = other.hold;
    for claim in [expired, foreign_hold, claim("k")] {
        let renewal = store
            .renew_all(&[with_ttl(claim, 60 * MINUTE).with_mode(Mode::READ)])
            .await;
        assert!(
            matches!(renewal[0], Ok(Renewal::Gone { .. })),
            "{renewal:?}"
        );
    }
    let holder = store.inspect(&held.key).await.unwrap().unwrap().holder;
    assert!(holder.unwrap().remaining.as_millis() <= u128::from(MINUTE));
}
