//! `names`, and `why` for a name.

use handover::names::Consent;

use super::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn names_lists_all_pages_groups_and_scopes() {
    let cluster = Cluster::of(2).await;
    cluster.call(&["names"]).exits(0).await.warns("No name, lock or group matches, as a sees it");
    let (a, b) = (cluster.members[0].node.names(), cluster.members[1].node.names());
    let users = (0..1200).map(|n| (format!("user/{n:04}"), ()));
    let _users = a.register_all(users, Consent::Local).await.unwrap();
    let _members = [a.join("room/1", &()).await.unwrap(), b.join("room/1", &()).await.unwrap()];
    let _scoped = a.scope("eu").await.unwrap().register("gateway", &()).await.unwrap();
    cluster.soon_says(&["names", "room/"], "room/1 group 2 members on a, b").await;

    let first = cluster.call(&["names", "user/"]).exits(0).await;
    first.says("user/0099 name a").hides("user/0100").warns("The first 100 of 1200");
    let all = cluster.call(&["names", "user/", "--all", "--json"]).exits(0).await.json();
    assert_eq!(all["names"].as_array().unwrap().len(), 1200);
    assert!(all["next"].is_null());
    let members = cluster.call(&["names", "--members", "room/1"]).exits(0).await;
    members.says("member a").says("member b").hides("user/");
    cluster.call(&["names", "--scope", "eu"]).exits(0).await.says("gateway name eu a");
    cluster.call(&["names", "--scope", "us"]).exits(0).await.warns("a has not joined the scope us");

    cluster.call(&["why", "room/1"]).exits(0).await.says("room/1 is a group, with 2 members");
    let why = cluster.call(&["why", "user/0007", "--json"]).exits(0).await.json();
    assert_eq!(why["why"]["reason"], "name_held");
    cluster.call(&["history", "--task", "user/0007"]).exits(0).await.says("no such entry");
    cluster.call(&["why", "user/"]).exits(4).await.warns("no task is named user/");
}
