/* SPDX-License-Identifier: GPL-2.0-or-later */
/* The guard's decision as a pure function, so that it can be compiled for the host and held against its model in
 * enforcer/kernel/decide.py: same inputs, same answer. */
#ifndef DECIDE_H
#define DECIDE_H

#include "enforcer.h"

enum enf_decision {
	ENF_PASS = 0,
	ENF_REFUSE = 1,
	ENF_WOULD_REFUSE = 2,
	ENF_PASS_BEFORE_ASK = 3, /* passes now, the ask of the same mount follows before anything is written */
};

struct enf_question {
	__u32 state;
	__u32 guard_flags;
	__u64 now_ns;
	__u64 deadline_ns;
	__u32 claim;	 /* write, holder, or any open inside a mount */
	__u32 in_mount;
	__u32 asked;	 /* in_mount: sb_alloc_security has been answered */
	__u32 refused;	 /* in_mount: and the answer was no */
	__u32 unknown_allow;
	__u32 early;	 /* in_mount: of a type that may open before it can ask */
	__u32 cluster;	 /* the open of a cluster filesystem that was permitted as such */
	__u32 reader;	 /* in_mount: it is read-only, and once it has asked, it was permitted as a reader */
	__u64 pad;
	__u32 pool;	 /* md or ZFS opens it */
	__u32 reopen;	 /* ZFS does, and has it open still, or had a moment ago */
	__u32 will_ask;	 /* early: no gate has judged the mount yet, as with fsconfig(2) */
	__u32 pad2;
};

static inline __attribute__((always_inline)) int enf_live(__u32 state, __u32 guard_flags, __u64 now_ns, __u64 deadline_ns)
{
	if (state != ENF_LIVE)
		return 0; /* the lease is not ours, or is being given back */
	if (guard_flags & ENF_GUARD_WAIVER && guard_flags & ENF_GUARD_WRITTEN)
		return 1; /* this node writes there anyway, and nobody takes the lease by the clock */
	return !(guard_flags & ENF_GUARD_DEADLINE) || now_ns < deadline_ns;
}

/* A lease that other nodes may have too covers what works under their common lock manager, and nothing else.
 * No lease covers another use of a device that a reader has. */
static inline __attribute__((always_inline)) int enf_covers(__u32 guard_flags, __u32 cluster)
{
	if (guard_flags & ENF_GUARD_READER)
		return 0;
	return !(guard_flags & ENF_GUARD_CLUSTER) || cluster;
}

/* A reopen is no more than a mounted filesystem may do, so it does not wait for a daemon that has just started.  But it
 * ends at the deadline unless that is waived, because a cut might miss it. */
static inline __attribute__((always_inline)) int enf_may_reopen(const struct enf_question *q)
{
	if (q->state != ENF_LIVE && q->state != ENF_FREE)
		return 0; /* the lease is lost, or another node has it */
	return q->guard_flags & ENF_GUARD_WAIVER || !(q->guard_flags & ENF_GUARD_DEADLINE) || q->now_ns < q->deadline_ns;
}

static inline __attribute__((always_inline)) int enf_decide(const struct enf_question *q)
{
	if (q->in_mount && q->refused)
		return ENF_REFUSE; /* the verdict was no: this open is where the caller hears of it */
	if (!q->claim)
		return ENF_PASS; /* a plain read harms nobody: blkid and udev do it all day */
	if (q->state == ENF_UNGUARDED)
		return ENF_PASS; /* no rule speaks of it, or the system lives on it */
	if (q->reopen && enf_may_reopen(q))
		return ENF_PASS; /* the same use goes on */
	if (enf_live(q->state, q->guard_flags, q->now_ns, q->deadline_ns) && enf_covers(q->guard_flags, q->cluster) &&
	    (!q->pool || q->guard_flags & ENF_GUARD_POOL))
		return ENF_PASS; /* the leases are ours, and their deadline has not passed or is waived */
	if (q->in_mount && q->asked && q->reader && q->guard_flags & ENF_GUARD_READER)
		return ENF_PASS; /* the device is read-only, and stays so */
	if (q->in_mount && q->early && !q->asked &&
	    (q->will_ask || q->state != ENF_ELSEWHERE || (q->reader && q->guard_flags & (ENF_GUARD_BESIDE | ENF_GUARD_READER))))
		return ENF_PASS_BEFORE_ASK; /* btrfs only reads; sb_alloc_security checks all its members after the ask */
	if (q->state == ENF_UNKNOWN && q->unknown_allow)
		return ENF_PASS; /* the policy says so: unknown = "allow" */
	if (q->guard_flags & ENF_GUARD_AUDIT)
		return ENF_WOULD_REFUSE; /* the rule only watches */
	return ENF_REFUSE; /* guarded and no live lease of ours */
}

/* The name that the eight bytes at its beginning hold, as one number; 0 if it is longer.  What lies behind its end is not
 * part of it. */
static inline __attribute__((always_inline)) __u64 enf_short_name(__u64 bytes)
{
	__u64 ends = (bytes - 0x0101010101010101ULL) & ~bytes & 0x8080808080808080ULL; /* the lowest bit is the first zero byte's */

	return ends ? bytes & (((ends & -ends) >> 7) - 1) : 0;
}

/* Where the table short_types has a name. */
static inline __attribute__((always_inline)) __u32 enf_short_slot(__u64 name)
{
	return name * 0x9e3779b97f4a7c15ULL >> 54;
}

#endif
