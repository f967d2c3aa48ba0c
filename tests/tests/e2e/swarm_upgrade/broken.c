/* A skep that accepts --version and changes its unit, and fails as the macro FAULT says. */
#define _GNU_SOURCE
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <unistd.h>

enum { INSTALLER_FAILS, AGENT_EXITS, AGENT_HANGS, AGENT_NEVER_CONFIRMS };

int main(int count, char **arguments) {
    if (count < 2 || strcmp(arguments[1], "--version") == 0)
        return 0;
    if (strcmp(arguments[1], "system") == 0) {
        if (count > 2 && strcmp(arguments[2], "install") == 0)
            fputs("# broken\n", fopen("/usr/local/lib/systemd/system/skep-agent.service", "a"));
        return FAULT == INSTALLER_FAILS;
    }
    /* A real agent connects to the swarm. It cannot end its trial, because the file TRIAL is a mount point for it. */
    if (FAULT == AGENT_NEVER_CONFIRMS && unshare(CLONE_NEWNS) == 0 && mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL) == 0
        && mount(TRIAL, TRIAL, NULL, MS_BIND, NULL) == 0)
        execv("/usr/local/bin/.skep.previous", arguments);
    fputs("broken on purpose\n", stderr);
    while (FAULT == AGENT_HANGS && strcmp(arguments[1], "ps") != 0)
        pause();
    return 1;
}
