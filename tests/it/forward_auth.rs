//! `/v1/forward-auth`, where the URL has a proxy's settings.

use crate::support::http::get;
use crate::support::{Cluster, Production};

const POLICIES: &str = "policy.api.limit = '1/hour'\npolicy.other.limit = '100/hour'";

const BY_ADDRESS: &str = "/v1/forward-auth/policy=api&key_from=client-address";

const NODE_SETTINGS: &str = "[http]
    listen = '127.0.0.1:0'
";

#[tokio::test]
async fn only_the_settings_in_the_path_choose_the_key_and_the_status() {
    let cluster = Cluster::start_with(1, 1, POLICIES, NODE_SETTINGS).await;
    let node = cluster.http(0);
    let client = ["X-Forwarded-For: 6.6.6.6, 192.0.2.1", "X-User: ann"];
    let status = |appended: &str| get(node, &format!("{BY_ADDRESS}{appended}"), &client).status;
    assert_eq!(status(""), 200);

    // What a proxy may append from its client's request.
    for appended in [
        "",
        "/",
        "?key=new&cost=0",
        "/?key_from=header:x-user&deny_status=404&trusted_proxies=2",
        "/&trusted_proxies=2",
        "/policy=other&key_from=header:x-user",
        "/../policy=other&key_from=header:x-user",
        "/%ff?%ff",
    ] {
        assert_eq!(status(appended), 429, "{appended}");
    }

    assert_eq!(status("&trusted_proxies=2"), 200, "another address");
    let denied = get(node, &format!("{BY_ADDRESS}&deny_status=403"), &client);
    assert_eq!((denied.status, denied.body.as_str()), (403, ""));
    assert!(denied.number("retry-after") > 0);

    let without_key = get(node, "/v1/check/api", &client);
    assert_eq!(without_key.status, 400);
    assert!(
        without_key.body.contains("/v1/forward-auth"),
        "{without_key:?}"
    );
}

#[tokio::test]
async fn a_header_that_an_application_could_read_as_the_key_is_refused() {
    let cluster = Cluster::start_with(1, 1, POLICIES, NODE_SETTINGS).await;
    let path = "/v1/forward-auth/policy=api&key_from=header:x-api-key,client-address";
    let status = |headers: &[&str]| get(cluster.http(0), path, headers).status;
    let key = "X-Api-Key: counted";

    for mark in "!#$%&'*+.^_`|~".chars() {
        let alias = format!("x{mark}API-key: other");
        assert_eq!(status(&[key, &alias]), 400, "{alias}");
        assert_eq!(status(&[&alias, "X-Forwarded-For: 192.0.2.1"]), 400);
    }
    let unrelated = ["XApiKey: a", "X.Api.Keys: a", "X.Api.Ke: a", "X_User: a"];
    assert_eq!(status(&[&unrelated[..], &[key]].concat()), 200);
}

#[tokio::test]
async fn invalid_settings_are_explained_and_count_nothing() {
    let token = Production::CLIENT_TOKEN;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, token).unwrap();
    let file = file.path().display();
    let settings = format!("{NODE_SETTINGS}[[http.tokens]]\nfile = '{file}'\nrole = 'client'\n");
    let cluster = Cluster::start_with(1, 1, POLICIES, &settings).await;
    let authorization = format!("Authorization: Bearer {token}");
    let headers = [authorization.as_str(), "X-Forwarded-For: 192.0.2.1"];
    let check = |path: &str| get(cluster.http(0), path, &headers);

    for (appended, advice) in [
        ("&deny_status=200", "from 400 to 599"),
        ("&retry_status=204", "from 400 to 599"),
        ("&deny_status=403&deny_status=401", "at most one each"),
        ("&trusted_proxies=17", "from 0 to 16"),
        ("?&trusted_proxies=2", "in front of the `?`"),
        ("?&policy=other&key_from=forwarded", "in front of the `?`"),
        ("?wait_ms=100", "in front of the `?`"),
        ("&cost=0", "unexpected `cost`"),
        ("&key_from=forwarded", "for each limit"),
        ("&policy=other", "for each limit"),
        (",cookie", "header:NAME"),
        (",header:X-Forwarded-For", "choose their own key"),
        (",header:Authorization", "the proxy's token"),
    ] {
        let reply = check(&format!("{BY_ADDRESS}{appended}"));
        assert_eq!(reply.status, 400, "{appended}");
        assert!(reply.body.contains(advice), "{reply:?}");
    }
    assert_eq!(get(cluster.http(0), BY_ADDRESS, &headers[1..]).status, 401);
    assert_eq!(check(BY_ADDRESS).status, 200);
}
