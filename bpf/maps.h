/* SPDX-License-Identifier: GPL-2.0-or-later */
/* All tables.  Hash tables are preallocated: a sleeping program may hold a pointer to its own element, and no
 * memory is asked for in a hook. */
#ifndef MAPS_H
#define MAPS_H

#include "kernel_types.h"
#include "enforcer.h"
#include <bpf/bpf_helpers.h>

#define TABLE(name_, type_, entries_, key_, value_)                                                              \
	struct {                                                                                                 \
		__uint(type, type_);                                                                             \
		__uint(max_entries, entries_);                                                                   \
		__type(key, key_);                                                                               \
		__type(value, value_);                                                                           \
	} name_ SEC(".maps")

#define MARKED 4096
#define RING_BYTES (1 << 20)

struct enf_fstype_key { char name[ENF_FSTYPE_BYTES]; };

struct enf_source_key { char path[ENF_SOURCE_BYTES]; };

TABLE(config, BPF_MAP_TYPE_ARRAY, 1, __u32, struct enf_config);
TABLE(selves, BPF_MAP_TYPE_ARRAY, ENF_SELVES, __u32, struct enf_self);	/* one element per writer */
TABLE(stats, BPF_MAP_TYPE_ARRAY, 1, __u32, struct enf_stats);
TABLE(deadline, BPF_MAP_TYPE_ARRAY, 1, __u32, struct enf_deadline);
TABLE(guard, BPF_MAP_TYPE_HASH, 32768, __u32, struct enf_guard);	/* by dev_t */
TABLE(ledger, BPF_MAP_TYPE_HASH, 32768, __u32, struct enf_ledger);	/* by dev_t */
TABLE(writers, BPF_MAP_TYPE_HASH, 32768, __u32, struct enf_writers);	/* by dev_t */
TABLE(closes, BPF_MAP_TYPE_HASH, 32768, __u32, struct enf_close);	/* by dev_t */
TABLE(unwritten, BPF_MAP_TYPE_HASH, 32768, __u32, __u32);		/* by dev_t: its last close left dirty pages; the value says nothing */
TABLE(readers, BPF_MAP_TYPE_HASH, 4096, __u32, struct enf_reader);	/* by dev_t: only read-only mounts may have it */
TABLE(changes, BPF_MAP_TYPE_HASH, 32768, __u32, struct enf_changes);	/* by dev_t */
TABLE(locals, BPF_MAP_TYPE_HASH, 4096, __u32, struct enf_local);	/* by dev_t */
TABLE(local_names, BPF_MAP_TYPE_HASH, 8192, struct enf_source_key, __u32); /* the dev_t that a path had last */
TABLE(uses, BPF_MAP_TYPE_HASH, 32768, __u64, struct enf_use);		/* by struct file *, or by slot_key() */
TABLE(supers, BPF_MAP_TYPE_HASH, 8192, __u64, struct enf_super);	/* by struct super_block * */
TABLE(fstypes, BPF_MAP_TYPE_HASH, 1024, struct enf_fstype_key, __u32);	/* enum enf_fs_handling */
TABLE(short_types, BPF_MAP_TYPE_ARRAY, ENF_SHORT_TYPES, __u32, __u64);	/* names by enf_short_slot(): each has ENF_FS_PASS in fstypes */
TABLE(tasks, BPF_MAP_TYPE_HASH, 8192, __u32, struct enf_task);		/* by TID: cgroup/dev has no task storage */
TABLE(marked, BPF_MAP_TYPE_ARRAY, MARKED, __u32, __u32);		/* how many elements of tasks may be there, by the end of their TID */
TABLE(asks, BPF_MAP_TYPE_HASH, 4096, __u32, struct enf_ask);		/* by TID */
TABLE(params, BPF_MAP_TYPE_LRU_HASH, 1024, __u64, struct enf_params);	/* by struct fs_context * */
TABLE(refused, BPF_MAP_TYPE_LRU_HASH, 16384, __u32, __u64);		/* by TID: start of a thread whose open was refused */
TABLE(parts, BPF_MAP_TYPE_HASH, 256, struct enf_part, __u32);		/* what is protected; the value says nothing */
TABLE(unlocked, BPF_MAP_TYPE_ARRAY, 1, __u32, __u64);			/* until when nothing is protected, boot clock */
TABLE(blank_params, BPF_MAP_TYPE_ARRAY, 1, __u32, struct enf_params);
TABLE(blank_ask, BPF_MAP_TYPE_ARRAY, 1, __u32, struct enf_ask);		/* zeroes; too large for the stack */
TABLE(blank_task, BPF_MAP_TYPE_ARRAY, 1, __u32, struct enf_task);

/* The mount of a local disk does not wake the daemon, which would take the CPU from the caller.  It looks every second.
 * By itself the kernel wakes nobody for a record behind an unread one, so all others force that. */
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, RING_BYTES);
} events SEC(".maps");

static __always_inline struct enf_config *the_config(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&config, &zero);
}

static __always_inline struct enf_stats *the_stats(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&stats, &zero);
}

#define COUNT(field_)                                                                                            \
	do {                                                                                                     \
		struct enf_stats *s_ = the_stats();                                                              \
		if (s_)                                                                                          \
			__sync_fetch_and_add(&s_->field_, 1);                                                    \
	} while (0)

static __always_inline __u64 new_intent(void)
{
	struct enf_stats *s = the_stats();

	return s ? __sync_fetch_and_add(&s->next_intent, 1) + 1 : 0;
}

static __always_inline __u64 node_deadline_ns(void)
{
	__u32 zero = 0;
	struct enf_deadline *d = bpf_map_lookup_elem(&deadline, &zero);

	return d ? d->deadline_ns : 0;
}

static __always_inline struct enf_ledger *ledger_of(__u32 dev)
{
	struct enf_ledger *l = bpf_map_lookup_elem(&ledger, &dev), none = {};

	if (l)
		return l;
	bpf_map_update_elem(&ledger, &dev, &none, BPF_NOEXIST);
	return bpf_map_lookup_elem(&ledger, &dev);
}

#endif
