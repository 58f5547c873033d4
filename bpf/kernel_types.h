/* SPDX-License-Identifier: GPL-2.0-or-later */
/* The few kernel types that the programs look into, by name.  Kept by hand instead of a generated vmlinux.h of
 * 150,000 lines: CO-RE relocates every access against the running kernel's BTF, so only the names and the fields
 * used here count, and a reader sees at once what the programs depend on.  A field that a kernel lacks makes the
 * load fail, by name, unless bpf_core_field_exists() guards it. */
#ifndef KERNEL_TYPES_H
#define KERNEL_TYPES_H

#include <linux/bpf.h>
#include <linux/types.h>
#include <stdbool.h>

typedef __u32 dev_t;
typedef __u16 umode_t;
typedef __u32 fmode_t;
typedef __u32 blk_mode_t;

#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)

struct file_system_type { const char *name; int fs_flags; };
struct gendisk;
typedef struct { int counter; } atomic_t;
struct list_head { struct list_head *next, *prev; };
struct klist { struct list_head k_list; };
struct klist_node { void *n_klist; struct list_head n_node; }; /* the lowest bit of n_klist is a flag: lib/klist.c */
struct kobject { const char *name; struct kobject *parent; };
struct class { const char *name; };
struct device { struct kobject kobj; struct device *parent; struct device_private *p; dev_t devt; const struct class *class; };
struct device_private { /* drivers/base/base.h */
	struct klist klist_children;
	struct klist_node knode_parent, knode_class;
	struct device *device;
};
struct cdev { struct kobject kobj; };
struct kernfs_node { const char *name; void *priv; };
struct block_device {
	dev_t bd_dev;
	struct gendisk *bd_disk;
	atomic_t bd_openers, __bd_flags;
	void *bd_holder;
	struct device bd_device;
};
struct request_queue { void *queuedata; const struct blk_mq_ops *mq_ops; struct gendisk *disk; };
struct gendisk { struct block_device *part0; unsigned long state; struct request_queue *queue; struct list_head slave_bdevs; };
struct bd_holder_disk { struct list_head list; struct kobject *holder_dir; }; /* block/holder.c */
struct super_block { dev_t s_dev; unsigned long s_flags, s_magic; struct file_system_type *s_type; struct block_device *s_bdev; };
struct inode;
struct dentry { struct super_block *d_sb; struct inode *d_inode; };
struct vfsmount { struct super_block *mnt_sb; };
struct path { struct vfsmount *mnt; struct dentry *dentry; };
struct nameidata { struct path path; }; /* fs/namei.c */
struct mount { struct vfsmount mnt; int mnt_id; __u64 mnt_id_unique; }; /* fs/mount.h */
struct inode {
	umode_t i_mode;
	dev_t i_rdev;
	unsigned long i_ino;
	long long i_size;
	struct super_block *i_sb;
	struct cdev *i_cdev;
	void *i_private;
};
struct bdev_inode { struct block_device bdev; struct inode vfs_inode; }; /* block/bdev.c */
struct xarray { unsigned int xa_flags; };
struct address_space { struct inode *host; struct xarray i_pages; };
struct file {
	fmode_t f_mode;
	unsigned int f_flags;
	struct inode *f_inode;
	struct address_space *f_mapping;
	void *private_data;
	struct path f_path;
};
struct fdtable { unsigned int max_fds; struct file **fd; };
struct files_struct { struct fdtable *fdt; };
struct fs_context { struct file_system_type *fs_type; struct dentry *root; const char *source; unsigned int sb_flags; };
struct fs_parameter { const char *key; char *string; };
struct blk_holder_ops;
struct io_uring_cmd { struct file *file; const struct io_uring_sqe *sqe; __u32 cmd_op; };
struct io_uring_cmd___old { const void *cmd; }; /* before Linux 6.4 */

typedef struct { unsigned long sig[1]; } sigset_t;
struct sigpending { sigset_t signal; };
struct signal_struct { struct sigpending shared_pending; };
struct ns_common { unsigned int inum; };
struct mnt_namespace { struct ns_common ns; };
struct nsproxy { struct mnt_namespace *mnt_ns; };
typedef struct { __u64 val; } kernel_cap_t;
struct user_namespace { struct user_namespace *parent; };
struct cred { kernel_cap_t cap_effective; struct user_namespace *user_ns; };
struct kernel_cap_struct { __u32 cap[2]; };
struct cred___old { struct kernel_cap_struct cap_effective; }; /* before Linux 6.3 */
struct cgroup;
struct cgroup_subsys_state { struct cgroup *cgroup; struct cgroup_subsys_state *parent; };
struct cgroup { struct cgroup_subsys_state self; struct kernfs_node *kn; };
struct css_set { struct cgroup *dfl_cgrp; };
struct thread_info { __u32 status; unsigned long flags; };
struct task_struct {
	struct thread_info thread_info;
	int pid;
	int tgid;
	__u64 start_boottime;
	unsigned long jobctl;
	struct callback_head *task_works;
	struct task_struct *group_leader;
	struct task_struct *real_parent;
	struct signal_struct *signal;
	struct sigpending pending;
	sigset_t blocked;
	struct files_struct *files;
	struct nsproxy *nsproxy;
	const struct cred *cred;
	struct nameidata *nameidata;
	struct css_set *cgroups;
};
#ifdef __TARGET_ARCH_x86
struct pt_regs { unsigned long ax, orig_ax, di, si, dx; };
#else
struct pt_regs { __u64 regs[31], orig_x0; __s32 syscallno; };
#endif
struct kernel_siginfo;
struct bpf_map { __u32 id; };
struct bpf_link { __u32 id; };

#pragma clang attribute pop

/* include/linux/fs.h, include/uapi/linux/fs.h, include/uapi/linux/mount.h, include/uapi/linux/stat.h */
#define FMODE_WRITE 0x2
#define FS_REQUIRES_DEV 1
#define SB_RDONLY 1
#define SB_ACTIVE (1 << 30)
#define MS_RDONLY 1
#define MS_REMOUNT 32
#define MNT_FORCE 1 /* include/linux/fs.h */
#define MNT_DETACH 2
#define MNT_EXPIRE 4
#define MS_BIND 4096
#define MS_MOVE 8192
#define MS_PROPAGATION ((1 << 17) | (1 << 18) | (1 << 19) | (1 << 20)) /* unbindable, private, slave, shared */
#define S_IFMT 0170000
#define S_IFCHR 0020000
#define S_IFBLK 0060000
#define S_IFREG 0100000
#define O_ACCMODE 3
#define O_RDONLY 0
#define O_EXCL 0200
#define BLK_OPEN_WRITE (1 << 1) /* include/linux/blkdev.h */
#define GD_READ_ONLY 1
#define BD_READ_ONLY (1 << 8) /* include/linux/blk_types.h */

/* The marks of an xarray stand above its GFP flags, whose number depends on the kernel (XA_FLAGS_MARK,
 * include/linux/xarray.h).  The page cache has three marks: dirty, under writeback, and to be written. */
#define XA_ANY_MARK (~0U << 20)

#define CAP_SYS_ADMIN 21 /* include/uapi/linux/capability.h */
#define TS_COMPAT 2	  /* arch/x86/include/asm/thread_info.h: in a 32-bit system call */
#define TIF_32BIT 22	  /* arch/arm64/include/asm/thread_info.h: a 32-bit program */
#define X32_BIT 0x40000000

#define NSEC_PER_TICK 10000000 /* USER_HZ is 100 on every architecture: include/asm-generic/param.h */

#define BPF_FS_MAGIC 0xcafe4a11 /* include/uapi/linux/magic.h */
#define SYSFS_MAGIC 0x62656572
#define BTRFS_SUPER_MAGIC 0x9123683e
#define PTRACE_MODE_ATTACH 2	/* include/linux/ptrace.h */
#define SIGHUP 1		/* include/uapi/asm-generic/signal.h */
#define SIGINT 2
#define SIGTERM 15
#define SIGCONT 18

#define EPERM 1
#define ENOENT 2
#define EINTR 4
#define EAGAIN 11
#define EACCES 13
#define EBUSY 16
#define EEXIST 17
#define EROFS 30
#define ENOSYS 38
#define ERESTARTSYS 512 /* include/linux/errno.h */

#define BLKSSZGET 0x1268 /* include/uapi/linux/fs.h */
#define BLKROSET 0x125d
#define FITRIM 0xc0185879
#define FS_IOC_SHUTDOWN 0x8004587d
#define EXT4_IOC_CHECKPOINT 0x4004662b /* include/uapi/linux/ext4.h */
#define BLKPG 0x1269	 /* include/uapi/linux/blkpg.h */
#define BLKPG_ADD_PARTITION 1
#define BLKPG_DEL_PARTITION 2

#define SG_IO 0x2285			  /* include/scsi/sg.h */
#define SCSI_IOCTL_SEND_COMMAND 1	  /* include/scsi/scsi_ioctl.h */
#define SCSI_COMMAND_SIZES 0x0a0a0c100c0a0a06LL /* a byte for each group of opcodes: drivers/scsi/scsi_common.c */
#define CDROM_SEND_PACKET 0x5393	  /* include/uapi/linux/cdrom.h */
#define HDIO_DRIVE_TASK 0x031e		  /* include/uapi/linux/hdreg.h */
#define HDIO_DRIVE_CMD 0x031f
#define NVME_ADMIN_CMD 0x4e41 /* include/uapi/linux/nvme_ioctl.h, without direction and size */
#define NVME_SUBMIT_IO 0x4e42
#define NVME_IO_CMD 0x4e43
#define NVME_ADMIN64_CMD 0x4e47
#define NVME_IO64_CMD 0x4e48
#define NVME_IO64_CMD_VEC 0x4e49
#define NVME_URING_IO 0x4e80
#define NVME_URING_ADMIN 0x4e82
#define NVME_URING_ADMIN_VEC 0x4e83
#define OPAL_REVERT_TPR 0x70e2 /* include/uapi/linux/sed-opal.h, in the same way */
#define OPAL_ERASE_LR 0x70e6
#define OPAL_SECURE_ERASE_LR 0x70e7
#define OPAL_PSID_REVERT_TPR 0x70e8
#define OPAL_REVERT_LSP 0x70f0
#define URING_PAYLOAD_AT 48 /* cmd in struct io_uring_sqe, include/uapi/linux/io_uring.h */

#define MD_MAJOR 9 /* include/uapi/linux/major.h */
#define MISC_MAJOR 10
#define SCSI_CDROM_MAJOR 11
#define SCSI_GENERIC_MAJOR 21
#define FIRST_DYNAMIC_MAJOR 234 /* CHRDEV_MAJOR_DYN_END, include/linux/fs.h: bsg and NVMe get such numbers */
#define LOOP_MAJOR 7 /* the same file, loop.h */
#define LOOP_SET_FD 0x4C00
#define LOOP_CLR_FD 0x4C01
#define LOOP_CHANGE_FD 0x4C06
#define LOOP_CONFIGURE 0x4C0A
#define DM_CONTROL_DEV ((10 << 20) | 236) /* MISC_MAJOR, MAPPER_CTRL_MINOR: include/linux/miscdevice.h */
#define DM_IOCTL 0xfd			  /* include/uapi/linux/dm-ioctl.h */
#define DM_TABLE_LOAD_CMD 9
#define MD_ADD_NEW_DISK 0x40140921 /* include/uapi/linux/raid/md_u.h */
#define MD_HOT_ADD_DISK 0x928
#define ZFS_IOC_POOL_CREATE 0x5a00 /* include/sys/fs/zfs.h of OpenZFS */
#define ZFS_IOC_POOL_IMPORT 0x5a02
#define ZFS_IOC_POOL_TRYIMPORT 0x5a06
#define ZFS_IOC_VDEV_ADD 0x5a0b
#define ZFS_IOC_VDEV_SET_STATE 0x5a0d
#define ZFS_IOC_VDEV_ATTACH 0x5a0e
#define ZFS_IOC_CLEAR 0x5a21
#define ZFS_IOC_POOL_REOPEN 0x5a3d
#define ZFS_STATE_ONLINE 7
#define ZFS_COOKIE_AT 12616 /* zc_cookie in zfs_cmd_t, include/sys/zfs_ioctl.h */
#define NR_WRITE 1
#define NR_IOCTL 16 /* arch/x86/entry/syscalls/syscall_64.tbl */
#define NR_MOUNT 165
#define NR_IO_URING_SETUP 425
#define NR_IO_URING_ENTER 426
#define NR_MOUNT_COMPAT 21 /* arch/x86/entry/syscalls/syscall_32.tbl */
#define NR_IOCTL_COMPAT 54
#define NR_FSCONFIG 431
#define FSCONFIG_CMD_CREATE 6 /* include/uapi/linux/mount.h */

#endif
