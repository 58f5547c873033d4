/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Checks the devices that a mount has opened before the gate could ask, as btrfs does before Linux 7. */
#ifndef EARLY_OPENS_H
#define EARLY_OPENS_H

#include "verdict.h"
#include "writers.h"

/* Not static: the verifier goes through a global function once, and not once for each member. */
__noinline int member_usable(__u32 dev, __u32 frame_flags)
{
	if (frame_flags & ENF_FRAME_NO_ANSWER) /* even with a lease by now: only the daemon checks what was read before it */
		return needs_no_lease(bpf_map_lookup_elem(&guard, &dev));
	return (frame_flags & ENF_FRAME_READER && has_reader(dev)) || usable(dev, false);
}

/* btrfs lets a mount share the members that another one has opened, also while that one waits for its verdict. */
static __always_inline bool shares_members(struct enf_frame *f)
{
	return f->flags & ENF_FRAME_OPENS_EARLY && !f->last_member && is_claimed_by_mount(f->dev);
}

/* True if the guard will see no further open of this mount. */
static __always_inline bool has_opened(struct enf_frame *f)
{
	return f->flags & ENF_FRAME_OPENED || (f->flags & ENF_FRAME_OPENS_EARLY && is_claimed_by_mount(f->dev));
}

struct claim_walk {
	__u32 dev;
	__u32 mounter;
	__u32 frame_flags;
};

static long pass_claim(__u32 index, struct claim_walk *walk)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &walk->dev);

	if (!w || w->mounter != walk->mounter || !member_usable(walk->dev, walk->frame_flags))
		return 1;
	walk->dev = w->member_before;
	return !walk->dev;
}

/* The number of devices that one mount has claimed with "member", if all are usable; otherwise 0. */
__noinline int usable_claims(__u32 member, __u32 frame_flags)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &member);
	struct claim_walk walk = { .frame_flags = frame_flags };
	long n;

	if (!w)
		return 0;
	walk.mounter = w->mounter;
	walk.dev = w->first_member;
	w = bpf_map_lookup_elem(&writers, &walk.dev);
	if (!w || !w->last_member)
		return 0;
	walk.dev = w->last_member;
	n = bpf_loop(MOST_MEMBERS, pass_claim, &walk, 0);
	return walk.dev ? 0 : n;
}

static __always_inline bool early_usable(struct enf_frame *f)
{
	if (shares_members(f) && !usable_claims(f->dev, f->flags))
		return false;
	if (f->flags & ENF_FRAME_OPENED && !f->last_member && !member_usable(f->dev, f->flags))
		return false; /* it has only scanned its source, and may share other members */
	if (f->early_used > ENF_EARLY) /* the longer list comes from a program that may be skipped, so it is counted */
		return usable_claims(f->last_member, f->flags) >= (__s64)f->early_used;
#pragma unroll
	for (__u32 i = 0; i < ENF_EARLY; i++)
		if (i < f->early_used && !member_usable(f->early[i], f->flags))
			return false;
	return true;
}

/* While a mount waits for its verdict, the devices that it has opened already are not used with a permit.  "n" is 1
 * before the wait and -1 after it. */
static __noinline int hold_back_early(struct enf_frame *f, __s64 n)
{
#pragma unroll
	for (__u32 i = 0; i < ENF_EARLY; i++) {
		__u32 dev = f->early[i];
		struct enf_ledger *l = i < f->early_used ? bpf_map_lookup_elem(&ledger, &dev) : NULL;

		if (l) {
			__sync_fetch_and_add(&l->unpermitted, n);
			note_held_back(dev, n > 0);
		}
	}
	return 0;
}

#endif
