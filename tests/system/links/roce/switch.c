// A switch in user space, for kernels without traffic control: switch BYTES_PER_SECOND
//
// It forwards packets for 10.79.RAIL.HOST through its interface pRAIL-HOST. Each port has that rate in both directions, and an
// unbounded queue, as in a lossless fabric. A line "RAIL HOST in|out FRACTION_OF_RATE LOSS" on its input changes a port.
// System calls are slow in a guest, so it moves packets in batches.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { kMaxRails = 4, kMaxHosts = 8, kNumPorts = kMaxRails * kMaxHosts, kBatch = 256, kSource = 14, kDestination = 18 };
enum { kFromHost, kToHost };
static const double kTickSeconds = 0.002;

struct packet {
    struct packet* next;
    double leaves_at;
    struct iovec data;
    unsigned char bytes[4500];
};

static struct queue {
    struct packet* first;
    struct packet* last;
    double rate;
    double loss;
    double free_at;
} queues[kNumPorts][2];

static struct sockaddr_ll hosts[kNumPorts];
static int num_queued;
static int sock;

static int find_port(int rail, int host) { return (rail * kMaxHosts + host) % kNumPorts; }

static void enqueue(struct packet* packet, int direction, double now) {
    unsigned char* address = packet->bytes + (direction == kFromHost ? kSource : kDestination);
    struct queue* queue = &queues[find_port(address[0], address[1])][direction];
    if (drand48() < queue->loss || packet->bytes[kSource] != packet->bytes[kDestination]) {  // Rails are isolated.
        free(packet);
        return;
    }
    queue->free_at = (queue->free_at > now ? queue->free_at : now) + packet->data.iov_len / queue->rate;
    packet->leaves_at = queue->free_at;
    packet->next = NULL;
    if (queue->first) queue->last->next = packet;
    else queue->first = packet;
    queue->last = packet;
    ++num_queued;
}

static struct packet* take_due(struct queue* queue, double now) {
    struct packet* packet = queue->first;
    if (!packet || packet->leaves_at > now + kTickSeconds / 2) return NULL;
    queue->first = packet->next;
    --num_queued;
    return packet;
}

static int receive(double now) {
    static struct packet* packets[kBatch];
    static struct mmsghdr messages[kBatch];
    for (int i = 0; i < kBatch && !packets[i]; ++i) {
        packets[i] = malloc(sizeof(struct packet));
        packets[i]->data = (struct iovec){packets[i]->bytes, sizeof packets[i]->bytes};
        messages[i].msg_hdr = (struct msghdr){.msg_iov = &packets[i]->data, .msg_iovlen = 1};
    }
    int count = recvmmsg(sock, messages, kBatch, MSG_DONTWAIT, NULL);
    for (int i = 0; i < count; ++i) {
        packets[i]->data.iov_len = messages[i].msg_len;
        enqueue(packets[i], kFromHost, now);
        packets[i] = NULL;
    }
    return count;
}

static void deliver(int port, double now) {
    struct packet* packets[kBatch];
    struct mmsghdr messages[kBatch];
    int count = 0;
    for (; count < kBatch && (packets[count] = take_due(&queues[port][kToHost], now)); ++count)
        messages[count].msg_hdr = (struct msghdr){&hosts[port], sizeof hosts[port], &packets[count]->data, 1};
    if (count) sendmmsg(sock, messages, count, 0);  // This fails while the port is down.
    while (count) free(packets[--count]);
}

static void configure(double line_rate) {
    int rail, host;
    char direction[4];
    double fraction, loss;
    if (scanf("%d %d %3s %lf %lf%*c", &rail, &host, direction, &fraction, &loss) != 5) exit(0);
    struct queue* queue = &queues[find_port(rail, host)][direction[0] == 'i' ? kToHost : kFromHost];
    queue->rate = fraction * line_rate;
    queue->loss = loss;
}

int main(int argc, char** argv) {
    double line_rate = atof(argv[argc - 1]);
    setbuf(stdin, NULL);
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){1});  // A real switch does not wait for the hosts' CPUs.
    sock = socket(AF_PACKET, SOCK_DGRAM, htons(ETH_P_IP));
    if (setsockopt(sock, SOL_SOCKET, SO_RCVBUFFORCE, &(int){64 << 20}, sizeof(int))) abort();
    for (int port = 0; port < kNumPorts; ++port) {
        int rail = port / kMaxHosts;
        int host = port % kMaxHosts;
        char name[IF_NAMESIZE];
        snprintf(name, sizeof name, "p%d-%d", rail, host);
        hosts[port] = (struct sockaddr_ll){AF_PACKET, htons(ETH_P_IP), if_nametoindex(name), 0, 0, 6, {2, 0, 0, 0, rail, host}};
        queues[port][kFromHost].rate = line_rate;
        queues[port][kToHost].rate = line_rate;
    }
    for (;;) {
        struct pollfd inputs[] = {{STDIN_FILENO, POLLIN}, {sock, POLLIN}};
        if (num_queued) poll(inputs, 1, 1000 * kTickSeconds);
        else poll(inputs, 2, -1);
        if (inputs[0].revents) configure(line_rate);
        struct timespec time;
        clock_gettime(CLOCK_MONOTONIC, &time);
        double now = time.tv_sec + time.tv_nsec / 1e9;
        while (receive(now) == kBatch) continue;
        for (int port = 0; port < kNumPorts; ++port)
            for (struct packet* packet; (packet = take_due(&queues[port][kFromHost], now));)
                enqueue(packet, kToHost, packet->leaves_at);
        for (int port = 0; port < kNumPorts; ++port) deliver(port, now);
    }
}
