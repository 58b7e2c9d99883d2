package ratelimit_test

import (
	"strings"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

func TestListUsage(t *testing.T) {
	admin := newAdmin(t, cluster.Endpoints)
	key := newKey()
	find := func(filter ratelimit.UsageFilter) ratelimit.KeyUsage {
		for entry, err := range admin.ListUsage(t.Context(), "listed", filter) {
			check(t, err)
			if entry.Key == key {
				return entry
			}
		}
		return ratelimit.KeyUsage{}
	}
	_, err := admin.Check(t.Context(), "listed", key, ratelimit.Cost(9))
	check(t, err)

	entry := find(ratelimit.UsageFilter{MinShare: 0.8})
	equal(t, "policy", entry.Policy, "listed")
	equal(t, "share", entry.Share, 0.9)
	equal(t, "used", entry.Limits[0].Used, 9)
	equal(t, "key with a nearly empty bucket", find(ratelimit.UsageFilter{MinShare: 0.8, Type: ratelimit.TokenBucket}).Key, "")

	_, err = admin.SetOverride(t.Context(), ratelimit.Override{Policy: "listed", Key: key, Tier: "pro"})
	check(t, err)
	equal(t, "tier", find(ratelimit.UsageFilter{}).Tier, "pro")
	check(t, admin.DeleteOverride(t.Context(), "listed", key, ratelimit.LayerPermanent))

	for _, err = range admin.ListUsage(t.Context(), "api", ratelimit.UsageFilter{}) {
	}
	wantError(t, err, ratelimit.ErrInvalidRequest, "store_keys")
}

func TestUsageFollowsAnUpgradeAndADowngrade(t *testing.T) {
	admin := newAdmin(t, cluster.Endpoints)
	customer := newClient(t, cluster.Endpoints)
	key := newKey()
	usageAfter := func(change ratelimit.Override) ratelimit.UsageReport {
		_, err := admin.SetOverride(t.Context(), change)
		check(t, err)
		usage, err := customer.Usage(t.Context(), "plans", key)
		check(t, err)
		return usage
	}

	upgraded := usageAfter(ratelimit.Override{Policy: "plans", Key: key, Tier: "monthly"})
	equal(t, "tier", upgraded.Tier, "monthly")
	equal(t, "the quota is monthly", strings.HasSuffix(upgraded.Limits[0].Definition, "/calendar-month"), true)
	equal(t, "the quota's reset", upgraded.Limits[0].ResetsAt.UTC().Format("02 "+time.TimeOnly), "01 00:00:00")
	equal(t, "the quota has a reset", upgraded.Limits[0].ResetsAt.IsZero(), false)

	_, err := admin.SetOverride(t.Context(), ratelimit.Override{Policy: "plans", Key: key, Tier: ""})
	wantError(t, err, ratelimit.ErrInvalidRequest, "set Tier to NoTier")

	downgraded := usageAfter(ratelimit.Override{Policy: "plans", Key: key, Tier: ratelimit.NoTier})
	equal(t, "tier", downgraded.Tier, "")
	equal(t, "the window has a reset", !downgraded.Limits[0].ResetsAt.IsZero(), false)
}
