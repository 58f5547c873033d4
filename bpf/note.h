/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Note: what a mount is about, per task and nesting level.  Tracing programs, so they never sleep and may be
 * skipped; see enforcer.bpf.c for why that is safe. */
#ifndef NOTE_H
#define NOTE_H

#include "task.h"

SEC("fentry/vfs_get_tree")
int BPF_PROG(note_get_tree, struct fs_context *fc)
{
	struct enf_task *t = this_task();
	struct enf_frame *f;
	__u64 name;
	__u32 i;

	if (!t && needs_no_note(fc))
		return 0; /* as gate_sb_alloc knows; inside another mount there is a note, or it would take that one's */
	if (!t)
		t = this_task_made();
	if (!t)
		return 0; /* no room: as if this note had been skipped */
	if (!t->depth)
		t->late_refusal = 0; /* of an earlier mount that nobody came to undo */
	i = next_slot(&t->depth, ENF_FRAMES);
	barrier_var(i);
	f = &t->frames[i & (ENF_FRAMES - 1)];
	__builtin_memset(f, 0, sizeof(*f));
	f->fc = (__u64)fc;
	f->fs_flags = fc->fs_type->fs_flags;
	f->flags = fc->sb_flags & SB_RDONLY ? ENF_FRAME_READ_ONLY : 0;
	bpf_probe_read_kernel_str(f->fstype, sizeof(f->fstype), fc->fs_type->name);
	name = *(__u64 *)f->fstype;
	if (name == WORD('b', 't', 'r', 'f', 's', 0, 0, 0) || name == WORD('b', 'c', 'a', 'c', 'h', 'e', 'f', 's'))
		f->flags |= ENF_FRAME_OPENS_EARLY;
	if (t->permit_ns && t->permit_flags & ENF_PERMIT_PASSED && !walks_path()) {
		t->permit_ns = 0;
		if (judged_by_sb_mount()) { /* here, because a mount that joins a superblock passes no other gate */
			f->intent = t->permit_intent;
			f->flags |= ENF_FRAME_PASSED;
		}
	}
	return 0;
}

SEC("fexit/lookup_bdev")
int BPF_PROG(note_lookup, const char *pathname, dev_t *dev, int ret)
{
	struct enf_frame *f = top_frame(this_task());

	if (f && !ret && !f->dev)
		bpf_probe_read_kernel(&f->dev, sizeof(f->dev), dev);
	return 0;
}

/* fsconfig(2) looks the device up before any hook that could wait for it.  So user space only hears of it. */
static __noinline int report_missing(struct fs_context *fc, struct enf_frame *f)
{
	struct enf_missing *m = bpf_ringbuf_reserve(&events, sizeof(*m), 0);
	struct pt_regs *regs = call_registers();

	if (!m) {
		COUNT(events_lost);
		return 0;
	}
	begin_event(&m->event, ENF_EV_NO_DEVICE);
	m->event.syscall_nr = regs ? call_number(regs) : -1;
	__builtin_memcpy(m->event.fstype, f->fstype, sizeof(m->event.fstype));
	if (bpf_probe_read_kernel_str(m->source, sizeof(m->source), fc->source) < 0)
		m->source[0] = 0;
	bpf_ringbuf_submit(m, BPF_RB_FORCE_WAKEUP);
	return 0;
}

SEC("fexit/vfs_get_tree")
int BPF_PROG(note_got_tree, struct fs_context *fc, int ret)
{
	struct enf_task *t = this_task();
	struct enf_frame *f = top_frame(t);
	struct enf_super made = {};
	struct super_block *sb;
	struct enf_event *e;
	__u64 key;

	if (!t || !t->depth)
		return 0;
	if (f && f->fs_flags & FS_REQUIRES_DEV) {
		sb = ret ? NULL : BPF_CORE_READ(fc, root, d_sb);
		if (sb) {
			key = (__u64)sb;
			made.dev = BPF_CORE_READ(sb, s_bdev) ? BPF_CORE_READ(sb, s_bdev, bd_dev) : BPF_CORE_READ(sb, s_dev);
			made.since_ns = bpf_ktime_get_boot_ns();
			__builtin_memcpy(made.fstype, f->fstype, sizeof(made.fstype));
			bpf_map_update_elem(&supers, &key, &made, BPF_NOEXIST); /* facts for people; uses hold the lease */
			if (f->refused) /* it joined a superblock that was there: sb_kern_mount undoes it */
				t->late_refusal = f->refused;
			else
				note_members_mounted(f, sb);
		}
		e = new_event(ENF_EV_MOUNT_DONE);
		if (e) {
			e->intent = f->intent ? f->intent : new_intent();
			e->dev = made.dev ? made.dev : f->dev;
			e->error = ret;
			e->object = (__u64)sb;
			e->flags = f->flags & ENF_FRAME_PASSED ? ENF_EVENT_PASSED : f->flags & ENF_FRAME_ASKED ? 0 : ENF_EVENT_JOINED;
			__builtin_memcpy(e->fstype, f->fstype, sizeof(e->fstype));
			bpf_ringbuf_submit(e, f->flags & ENF_FRAME_PASSED ? BPF_RB_NO_WAKEUP : BPF_RB_FORCE_WAKEUP);
		}
		if (ret == -ENOENT && !f->dev)
			report_missing(fc, f);
	}
	t->depth--;
	drop_idle_task(t);
	return 0;
}

static __always_inline bool names_member(const char *key)
{
	return *(__u64 *)key == WORD('d', 'e', 'v', 'i', 'c', 'e', 0, 0);
}

/* Keys that name a device beyond the source: fs/xfs/xfs_super.c, fs/ext4/super.c, fs/btrfs/super.c, fs/erofs/super.c.
 * Those that name or leave out an external journal: fs/ext4/super.c, fs/jfs/super.c, fs/reiserfs/super.c.
 * And those by which a cluster filesystem is mounted without its cluster: fs/gfs2/ops_fstype.c, fs/ocfs2/super.c. */
static __always_inline bool matters(const char *key)
{
	__u64 word, second;

	__builtin_memcpy(&word, key, 8);
	__builtin_memcpy(&second, key + 8, 8);

	return (word == WORD('l', 'o', 'g', 'd', 'e', 'v', 0, 0) && !second) ||
	       (word == WORD('r', 't', 'd', 'e', 'v', 0, 0, 0) && !second) ||
	       names_member(key) ||
	       (word == WORD('d', 'e', 'g', 'r', 'a', 'd', 'e', 'd') && !second) ||
	       word == WORD('l', 'o', 'c', 'k', 'p', 'r', 'o', 't') || word == WORD('l', 'o', 'c', 'k', 't', 'a', 'b', 'l') ||
	       word == WORD('h', 'o', 's', 't', 'd', 'a', 't', 'a') || word == WORD('n', 'o', 'c', 'l', 'u', 's', 't', 'e') ||
	       word == WORD('h', 'e', 'a', 'r', 't', 'b', 'e', 'a') ||
	       word == WORD('n', 'o', 'l', 'o', 'a', 'd', 0, 0) || word == WORD('n', 'o', 'r', 'e', 'c', 'o', 'v', 'e') ||
	       word == WORD('n', 'o', 'i', 'n', 't', 'e', 'g', 'r') || word == WORD('i', 'n', 't', 'e', 'g', 'r', 'i', 't') ||
	       word == WORD('j', 'd', 'e', 'v', 0, 0, 0, 0) ||
	       word == WORD('s', 'b', 0, 0, 0, 0, 0, 0) || /* another superblock may name another journal */
	       (word == WORD('j', 'o', 'u', 'r', 'n', 'a', 'l', '_'));
}

static __always_inline void keep_param(__u64 fc, struct fs_parameter *param, bool member)
{
	struct enf_params *p = bpf_map_lookup_elem(&params, &fc), *blank;
	struct enf_param *slot;
	__u32 zero = 0, at;

	if (!p) {
		blank = bpf_map_lookup_elem(&blank_params, &zero);
		if (!blank || bpf_map_update_elem(&params, &fc, blank, BPF_NOEXIST))
			return; /* not kept: the guard refuses a device that nobody leased */
		p = bpf_map_lookup_elem(&params, &fc);
		if (!p)
			return;
	}
	if (p->used == ENF_PARAMS && member)
		return; /* the daemon also finds members by their superblocks, and the guard refuses one that it misses */
	at = p->used++;
#pragma unroll
	for (int i = ENF_PARAMS - 1; i >= 0; i--) {
		if (at == ENF_PARAMS && names_member(p->slots[i].key)) {
			at = i; /* the last member gives its slot to an option such as "degraded" */
			p->used = ENF_PARAMS;
		}
	}
	if (at >= ENF_PARAMS)
		return; /* user space sees that there were more */
	barrier_var(at);
	slot = &p->slots[at & (ENF_PARAMS - 1)];
	bpf_probe_read_kernel_str(slot->key, sizeof(slot->key), param->key);
	if (bpf_probe_read_kernel_str(slot->value, sizeof(slot->value), param->string) == sizeof(slot->value))
		p->used = member ? at : ENF_PARAMS + 1; /* cut: as good as too many */
}

SEC("lsm/fs_context_parse_param")
int BPF_PROG(note_param, struct fs_context *fc, struct fs_parameter *param, int ret)
{
	char key[16] __attribute__((aligned(8))) = {};

	if (!(fc->fs_type->fs_flags & FS_REQUIRES_DEV))
		return 0; /* its options name no device */
	bpf_probe_read_kernel_str(key, sizeof(key), param->key);
	if (matters(key))
		keep_param((__u64)fc, param, names_member(key));
	return 0; /* no opinion: the hook's own default, -ENOPARAM, follows (bpf_lsm_fs_context_parse_param) */
}

SEC("fentry/put_fs_context")
int BPF_PROG(forget_params, struct fs_context *fc)
{
	__u64 key = (__u64)fc;

	if (!(fc->fs_type->fs_flags & FS_REQUIRES_DEV))
		return 0; /* nothing was kept */
	bpf_map_delete_elem(&params, &key); /* skipped: a later context here asks for other devices; the guard knows the right ones */
	return 0;
}

SEC("lsm/task_free")
int BPF_PROG(note_task_gone, struct task_struct *task)
{
	__u32 tid = task->pid;
	__u32 *marks = marks_of(tid);
	struct enf_task *t;

	if (marks && !*marks)
		return 0; /* nearly every task */
	t = bpf_map_lookup_elem(&tasks, &tid);
	if (!t || t->start_ns != task->start_boottime)
		return 0;
	forget_task(tid);
	return 0;
}

#endif
