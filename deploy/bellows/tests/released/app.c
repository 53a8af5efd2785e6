// The app in the test image: a static program of about 2 KiB without a C library.
//   app run              waits until a signal ends it
//   app exit CODE        exits at once
//   app crash            ends with SIGSEGV
//   app eat              allocates memory until the kernel kills it
//   app hold MIB         allocates this much memory, and waits
//   app serve PORT       answers HTTP requests; "GET /exit" makes it exit with code 9
//   app write FILE TEXT  stores the text and syncs the file
//   app print FILE       prints the first KiB of a file
//   app variables        prints its environment
#include <stddef.h>
#include <stdint.h>

static long call(long number, long a, long b, long c, long d, long e, long f) {
    register long r10 __asm__("r10") = d;
    register long r8 __asm__("r8") = e;
    register long r9 __asm__("r9") = f;
    long result;
    __asm__ volatile("syscall"
                     : "=a"(result)
                     : "a"(number), "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9)
                     : "rcx", "r11", "memory");
    return result;
}

enum { READ = 0, WRITE = 1, OPEN = 2, CLOSE = 3, MMAP = 9, PAUSE = 34, SOCKET = 41, ACCEPT = 43, BIND = 49, LISTEN = 50 };
enum { FSYNC = 74, EXIT = 231 };
enum { WRITE_CREATE_TRUNCATE = 01101 };

static int number(const char *text) {
    int value = 0;
    while (*text >= '0' && *text <= '9') value = value * 10 + (*text++ - '0');
    return value;
}

static long length(const char *text) {
    const volatile char *end = text; // Without `volatile`, the compiler calls strlen.
    while (*end) end++;
    return end - text;
}

// The next three functions return an exit code.
static int write_file(const char *path, const char *text) {
    long file = call(OPEN, (long)path, WRITE_CREATE_TRUNCATE, 0600, 0, 0, 0);
    return call(WRITE, file, (long)text, length(text), 0, 0, 0) != length(text) || call(FSYNC, file, 0, 0, 0, 0, 0) != 0;
}

static int print_file(const char *path) {
    char text[1024];
    long size = call(READ, call(OPEN, (long)path, 0, 0, 0, 0, 0), (long)text, sizeof text, 0, 0, 0);
    return size < 0 || call(WRITE, 1, (long)text, size, 0, 0, 0) != size;
}

static int print_lines(char **lines) {
    for (; *lines; lines++)
        if (call(WRITE, 1, (long)*lines, length(*lines), 0, 0, 0) < 0 || call(WRITE, 1, (long)"\n", 1, 0, 0, 0) < 0) return 1;
    return 0;
}

static void allocate(long mebibytes) {
    const long size = 1 << 20;
    while (mebibytes--) {
        volatile char *block = (volatile char *)call(MMAP, 0, size, 3, 0x22, -1, 0);
        for (long at = 0; at < size; at += 4096) block[at] = 1;
    }
}

static void serve(int port) {
    static const char answer[] = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nConnection: close\r\n\r\nok\n";
    struct { uint16_t family, port; uint32_t address; uint64_t zero; } any = {2, (uint16_t)((port >> 8) | (port << 8)), 0, 0};
    char request[1024];
    long listener = call(SOCKET, 2, 1, 0, 0, 0, 0);
    if (call(BIND, listener, (long)&any, sizeof any, 0, 0, 0) != 0) call(EXIT, 98, 0, 0, 0, 0, 0);
    call(LISTEN, listener, 64, 0, 0, 0, 0);
    for (;;) {
        long client = call(ACCEPT, listener, 0, 0, 0, 0, 0);
        if (call(READ, client, (long)request, sizeof request, 0, 0, 0) > 0)
            call(WRITE, client, (long)answer, sizeof answer - 1, 0, 0, 0);
        if (request[5] == 'e' && request[6] == 'x') call(EXIT, 9, 0, 0, 0, 0, 0);
        call(CLOSE, client, 0, 0, 0, 0, 0);
    }
}

__attribute__((used)) static void start(long *stack) {
    long count = stack[0];
    char **words = (char **)(stack + 1);
    char what = count > 1 ? words[1][0] : 'r';
    int value = count > 2 ? number(words[2]) : 0;
    if (what == 'w') call(EXIT, write_file(words[2], words[3]), 0, 0, 0, 0, 0);
    if (what == 'p') call(EXIT, print_file(words[2]), 0, 0, 0, 0, 0);
    if (what == 'v') call(EXIT, print_lines(words + count + 1), 0, 0, 0, 0, 0);
    call(WRITE, 1, (long)"started\n", 8, 0, 0, 0);
    if (what == 'e' && words[1][1] == 'x') call(EXIT, value, 0, 0, 0, 0, 0);
    if (what == 'e') allocate(INT32_MAX);
    if (what == 'h') allocate(value);
    if (what == 'c') *(volatile int *)8 = 1;
    if (what == 's') serve(value);
    for (;;) call(PAUSE, 0, 0, 0, 0, 0, 0);
}

__asm__(".globl _start\n_start: mov %rsp, %rdi\n and $-16, %rsp\n call start\n");
