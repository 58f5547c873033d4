/* SPDX-License-Identifier: GPL-2.0-or-later */
/* What every hook that may refuse stands on: is the gate in force, is it ourselves, is the lease live. */
#ifndef VERDICT_H
#define VERDICT_H

#include "ask.h"
#include "decide.h"
#include "drivers.h"

/* The verifier wants to see [-4095, 0]; what lies outside is nonsense and refuses. */
static __always_inline int bounded(int error)
{
	long e = error;

	barrier_var(e);
	if (e > 0 || e < -4095)
		return -EPERM;
	return e;
}

static __always_inline bool enforcing(void)
{
	struct enf_config *c = the_config();

	return c && c->enforce;
}

static __always_inline bool is_ours(struct task_struct *task)
{
	__u32 tgid = BPF_CORE_READ(task, tgid);
	__u64 start_ticks = BPF_CORE_READ(task, group_leader, start_boottime) / NSEC_PER_TICK;

#pragma unroll
	for (__u32 i = 0; i < ENF_SELVES; i++) {
		__u32 slot = i;
		struct enf_self *s = bpf_map_lookup_elem(&selves, &slot);

		if (s && s->tgid == tgid && s->start_ticks == start_ticks)
			return true;
	}
	return false;
}

static __always_inline bool is_self(void)
{
	return is_ours((void *)bpf_get_current_task());
}

static __always_inline bool has_reader(__u32 dev)
{
	return bpf_map_lookup_elem(&readers, &dev);
}

/* The flags of an entry.  ENF_GUARD_WRITTEN is among them only if a writable use goes on at this moment. */
static __always_inline __u32 flags_now(const struct enf_guard *g, __u32 dev)
{
	__u32 flags = g->flags;

	if (flags & ENF_GUARD_WAIVER && has_writer(dev, flags & ENF_GUARD_WRITTEN))
		return flags | ENF_GUARD_WRITTEN;
	return flags & ~ENF_GUARD_WRITTEN;
}

static __always_inline bool live(const struct enf_guard *g, __u32 dev)
{
	return enf_live(g->state, flags_now(g, dev), bpf_ktime_get_boot_ns(), node_deadline_ns());
}

static __always_inline bool needs_no_lease(const struct enf_guard *g)
{
	struct enf_config *c = the_config();

	return g ? g->state == ENF_UNGUARDED || g->flags & ENF_GUARD_AUDIT : c && c->unknown_allow;
}

/* After an answer the table is asked once more: a permit that waited for its caller may be old. */
static __always_inline bool usable(__u32 dev, bool cluster)
{
	struct enf_guard *g = bpf_map_lookup_elem(&guard, &dev);

	if (needs_no_lease(g))
		return true;
	if (!g || !enf_covers(g->flags, cluster) || has_reader(dev))
		return false;
	return live(g, dev);
}

/* The errno for what needs a lease while nobody answers; 0 if the policy lets it pass then.  g: the guard's entry of the
 * device, or NULL. */
static __always_inline int unanswered(const struct enf_guard *g)
{
	struct enf_config *c = the_config();

	if (g && g->flags & ENF_GUARD_AUDIT)
		return 0; /* the rule only watches */
	if (!g || g->state == ENF_UNKNOWN)
		return c && c->unknown_allow ? 0 : -EAGAIN; /* nobody has said yet what this device is */
	return g->error ? g->error : -EBUSY;
}

/* LVM reads a group's metadata after it has opened the disks for writing.  If that open is refused, it goes on, opens
 * them again, and writes without reading anew.  So the daemon must know of the first refusal, also if it was dead then.
 * mdadm and zpool go on too, without that disk. */
static __always_inline void remember_refusal(void)
{
	__u32 tid = bpf_get_current_pid_tgid();
	__u64 start_ns = task_start_ns();

	bpf_map_update_elem(&refused, &tid, &start_ns, BPF_ANY);
}

static __always_inline bool refused_before(void)
{
	__u32 tid = bpf_get_current_pid_tgid();
	__u64 *start_ns = bpf_map_lookup_elem(&refused, &tid);

	return start_ns && *start_ns == task_start_ns();
}

/* The errno that an answer stands for.  silence: the errno if the daemon has not answered, which the record then tells. */
static __always_inline int errno_of(struct enf_ask *a, int answer, int silence)
{
	if (answer == INTERRUPTED)
		return interrupted();
	if (answer == ANSWERED)
		return a->reply.verdict;
	report_no_answer(a, silence);
	return silence;
}

#endif
