// Runs a command in a network namespace of its own, in which every round trip on 127.0.0.1 takes longer.
//
// usage: slow_network MICROSECONDS COMMAND...
//
// All packets are routed to a TUN device, and a child process writes each one back after half the round trip. So TCP,
// QUIC and the links within a cluster are all delayed alike, and keep their addresses. netem would do the same, but the
// kernels of many virtual machines lack it. The command keeps this process's ID.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <sched.h>
#include <string.h>
#include <sys/ioctl.h>

#include "helper.h"

// Beyond this many bytes in flight, the device's own queue fills and then drops packets.
enum { QUEUED_BYTES_MAX = 64 << 20, PACKET_BYTES_MAX = 1 << 17 };
// TUN_F_USO4 and TUN_F_USO6, which headers before Linux 6.2 lack.
enum { UDP_OFFLOADS = 0x60 };

// Packets that a process sends use table 100. Only those that the device returns reach the local table.
static const char ROUTING[] =
    "set -e; PATH=$PATH:/usr/sbin:/sbin\n"
    "for device in all delay; do\n"
    "    cd /proc/sys/net/ipv4/conf/$device; echo 1 >route_localnet; echo 1 >accept_local; echo 0 >rp_filter\n"
    "done\n"
    "ip link set lo up\n"
    "ip link set delay mtu 65520 txqueuelen 10000 up\n"
    "ip route add 127.0.0.0/8 dev delay src 127.0.0.1 table 100\n"
    "ip rule add priority 1 iif lo lookup 100\n"
    "ip rule add priority 2 lookup local\n"
    "ip rule del priority 0\n";

struct packet {
    struct packet *next;
    int64_t due_ns;
    ssize_t length;
    char bytes[];
};

static int open_device(void) {
    struct ifreq request = {.ifr_name = "delay", .ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK | O_CLOEXEC);
    if (device < 0 || ioctl(device, TUNSETIFF, &request)) err(1, "cannot create a device with /dev/net/tun");
    // With offloads, a batch of segments passes as one packet, as it does on loopback.
    unsigned tcp = TUN_F_CSUM | TUN_F_TSO4;
    if (ioctl(device, TUNSETOFFLOAD, tcp | UDP_OFFLOADS) && ioctl(device, TUNSETOFFLOAD, tcp)) {
        err(1, "cannot enable the device's offloads");
    }
    return device;
}

// Returns each packet after the delay, until the command exits.
static void serve(int device, int command, int64_t delay_ns) {
    static char buffer[PACKET_BYTES_MAX];
    struct packet *first = NULL, *last = NULL;
    ssize_t queued_bytes = 0, length;
    for (;;) {
        for (int64_t now = now_ns(); first && first->due_ns <= now;) {
            struct packet *packet = first;
            if (write(device, packet->bytes, packet->length) < 0) err(1, "cannot return a packet");
            first = packet->next;
            queued_bytes -= packet->length;
            free(packet);
        }
        int input = queued_bytes < QUEUED_BYTES_MAX ? device : -1;
        if (!wait_for_input(input, command, first ? first->due_ns : NEVER)) continue;
        while (queued_bytes < QUEUED_BYTES_MAX && (length = read(device, buffer, sizeof buffer)) > 0) {
            struct packet *packet = malloc(sizeof *packet + length);
            if (!packet) err(1, "cannot queue a packet");
            *packet = (struct packet){.due_ns = now_ns() + delay_ns, .length = length};
            memcpy(packet->bytes, buffer, length);
            *(first ? &last->next : &first) = packet;
            last = packet;
            queued_bytes += length;
        }
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_network MICROSECONDS COMMAND...");
    int64_t round_trip_ns = parse_us(arguments[1]);
    if (unshare(CLONE_NEWNET)) err(1, "cannot create a network namespace");
    int device = open_device();
    if (system(ROUTING)) errx(1, "cannot route loopback through the device; this needs iproute2");
    serve(device, fork_helper(arguments + 2), round_trip_ns / 2);
}
