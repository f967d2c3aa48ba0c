"""The fragments from which Dockerfiles are generated. In each, `%%` stands for its name, which keeps their files apart."""

import io
import tarfile
from dataclasses import dataclass, field


@dataclass
class Feature:
    name: str
    steps: str
    # The lines before the first FROM, and whole stages before the last one.
    head: str = ""
    stages: str = ""
    # The image of the last stage. A Dockerfile has only one feature that sets it.
    base: str = ""
    # The build context. An edit changes `{v}` between 1 and 2, here and in all other texts.
    files: dict = field(default_factory=dict)
    flags: tuple = ()
    ignore: str = ""
    # Whether it changes what other features rely on, and so needs a Dockerfile of its own.
    alone: bool = False
    # How the builder gets its input: "directory", "file on stdin", "only stdin", "archive", "url" or "git".
    source: str = "directory"


@dataclass
class Link:
    target: str


@dataclass
class Mode:
    mode: str
    text: str = "same"


def archive(compression=""):
    def pack(version):
        output = io.BytesIO()
        with tarfile.open(fileobj=output, mode=f"w:{compression}") as packed:
            directory = tarfile.TarInfo("packed")
            directory.type, directory.mode = tarfile.DIRTYPE, 0o750
            packed.addfile(directory)
            entry = tarfile.TarInfo("packed/file")
            entry.size, entry.mode, entry.uid, entry.gid = 1, 0o640, 12, 13
            packed.addfile(entry, io.BytesIO(version.encode()))
        return output.getvalue()

    return pack


def bare_archive(version):
    """An archive without entries for its directories."""
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w:xz") as packed:
        for name, kind, target in [("./d/e/file", tarfile.REGTYPE, ""), ("d/hard", tarfile.LNKTYPE, "./d/e/file"), ("soft", tarfile.SYMTYPE, version)]:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname, entry.mode = kind, target, 0o4750
            packed.addfile(entry, io.BytesIO())
    return output.getvalue()


ONE = {"%%.txt": "{v}"}
TREE = {"%%/a.txt": "{v}", "%%/b.log": "b", "%%/sub/c.txt": "c", "%%/sub/d.log": "{v}", "%%/link": Link("a.txt")}
STAGE = "FROM busybox AS %%\nCOPY %%.txt /made/file"
F = Feature

FEATURES = [
    # Configuration.
    F("env", 'ENV A_{v}=1 B="two words" C=a\\ b\nENV D the  rest\nENV E=$B F=${NONE:-x} G=${B:+y} H=\'$B\''),
    F("env-order", "ENV O=old\nENV O=new P=$O"),
    F("env-nested", "ENV N1=a\nENV N2=${NONE:-${N1}-b}"),
    F("env-unset", "ENV N3=${NONE-c}"),
    F("env-quotes", r'''ENV Q1="a\\b" Q2="a\b \$c \"d\"" Q3='a\b "c"' Q4=\$e Q5=f$ Q6=ü'''),
    F("env-trim", "ENV T=a.b.c\nENV T1=${T#*.} T2=${T%.*} T3=${T##*.}"),
    F("env-replace", "ENV R=a.b.c\nENV R1=${R/./-} R2=${R//./-}"),
    F("env-special", "ENV S1=a$1b S2=$$x S3=a$ S4=${S0:-\"x y\"} S5=\"${S0:-'z'}\" S6=$-"),
    F("env-empty", "ENV EE=\nENV E1=${EE-a} E2=${EE:-b} E3=${EE+c} E4=${EE:+d} E5=\"\""),
    F("arg-proxy", "RUN echo $http_proxy $NO_PROXY >/%%", flags=("--build-arg=http_proxy=http://proxy", "--build-arg=NO_PROXY=a")),
    F("arg-redeclared", "ARG AX={v}\nARG AX\nARG AY=$AX\nRUN echo $AX $AY >/%%"),
    F("arg-path", "ARG PHP=8.{v}\nCOPY %%.txt /%%/${PHP}/conf.d/\nCOPY --from=%% /made /%%/from-$PHP", stages=STAGE, files={"%%.txt": "same"}),
    F("arg", "ARG V=0\nARG W=w$V\nRUN echo $V $W >/%%", flags=("--build-arg=V={v}",)),
    F("arg-many", "ARG M1=a M2=b\nRUN echo $M1 $M2 >/%%"),
    F("arg-global", "ARG GL\nRUN echo $GL-$HIDDEN >/%%", head="ARG GL={v}\nARG HIDDEN=x"),
    F("arg-env", "ARG AE=arg\nENV AE=env\nRUN echo $AE >/%%\nLABEL %%=$AE", flags=("--build-arg=AE={v}",)),
    F("env-arg", "ENV EA=env\nARG EA=arg\nRUN echo $EA >/%%\nLABEL %%=$EA"),
    F("arg-config", "ARG AC\nENV AC_ENV=$AC\nLABEL %%=$AC\nEXPOSE 900$AC", flags=("--build-arg=AC={v}",)),
    F("arg-copy", "ARG AP\nCOPY %%.txt /%%-$AP", files={"%%.txt": "x"}, flags=("--build-arg=AP={v}",)),
    F("arg-platform", "ARG TARGETARCH\nARG TARGETOS\nARG BUILDPLATFORM\nRUN echo $TARGETARCH $TARGETOS $BUILDPLATFORM >/%%"),
    F("arg-inherited", "RUN echo $IN >/%%", stages="FROM busybox AS %%\nARG IN={v}", base="%%"),
    F("arg-default", "ARG AD={v}\nWORKDIR /%%/$AD\nUSER $AD\nSTOPSIGNAL $AD\nVOLUME /%%-$AD\nUSER 0"),
    F("arg-quotes", 'ARG AQ="it\'s \\$a \\\\ ${NONE:-b}" AR=${AG%.*}\nRUN echo "$AQ" $AR >/%%'),
    F("arg-lines", 'ARG AL\nENV AL_ENV=$AL\nRUN echo "$AL" >/%%', flags=("--build-arg=AL=a\n{v}",)),
    F("arg-only-global", "RUN echo x$OG >/%%", head="ARG OG", flags=("--build-arg=OG={v}",)),
    F("arg-global-platform", "ARG GP\nRUN echo $GP >/%%", head="ARG GP=x-$TARGETARCH"),
    F("arg-copy-source", "ARG AS\nCOPY %%/$AS /%%/\nADD --chmod=600 %%/1 /%%/$AS-mode", files={"%%/1": "", "%%/2": ""}, flags=("--build-arg=AS={v}",)),
    F("arg-copy-default", "ARG AT={v}\nCOPY --chown=$AT %%.txt /%%-owner", files={"%%.txt": "same"}),
    F("arg-late", "RUN echo x$LATE >/%%\nARG LATE\nRUN echo $LATE >>/%%", flags=("--build-arg=LATE={v}",)),
    F("arg-image", "ARG OWN={v}\nRUN echo $OWN >%%\nENTRYPOINT true", base="configured"),
    F("arg-undeclared", "RUN echo x$UN >/%%", flags=("--build-arg=UN={v}",)),
    F("label", 'LABEL a={v} "b c"="d e" f=\n', flags=("--label=flag={v}",)),
    F("maintainer", "MAINTAINER someone {v}"),
    F("expose", "EXPOSE 8{v} 53/udp 70/TCP"),
    F("expose-range", "EXPOSE 7000-7002"),
    F("stopsignal", "STOPSIGNAL SIGUSR{v}"),
    F("cmd", 'CMD ["echo", "{v}"]'),
    F("cmd-shell", "CMD echo  $HOME {v}"),
    F("entrypoint", 'ENTRYPOINT ["echo", "{v}"]'),
    F("entrypoint-shell", "CMD [\"kept\"]\nENTRYPOINT echo {v}"),
    F("entrypoint-stage", 'ENTRYPOINT ["{v}"]', stages='FROM busybox AS %%\nCMD ["parent"]\nHEALTHCHECK CMD true', base="%%"),
    F("healthcheck", "HEALTHCHECK --interval={v}s --timeout=3s --start-period=4s --retries=5 CMD true  || false"),
    F("healthcheck-exec", 'HEALTHCHECK CMD ["echo", "{v}"]'),
    F("healthcheck-none", "HEALTHCHECK NONE"),
    F("healthcheck-start", "HEALTHCHECK --start-period=9s --start-interval={v}s CMD true"),
    F("shell", 'SHELL ["/bin/env", "S={v}", "/bin/sh", "-c"]\nRUN echo $S >/%%\nCMD true'),
    F("shell-inherited", "RUN echo $S >/%%", stages='FROM busybox AS %%\nSHELL ["/bin/env", "S={v}", "/bin/sh", "-c"]', base="%%"),
    F("user", "USER 70:7{v}\nRUN id -u >/tmp/%% && id -g >>/tmp/%%\nUSER root"),
    F("user-name", "USER nobody\nRUN echo $HOME $(id) >/tmp/%%\nUSER 0"),
    F("workdir", "WORKDIR /%%\nWORKDIR sub{v}\nRUN pwd >here"),
    F("workdir-last", "WORKDIR /%%/{v}"),
    F("workdir-user", "USER 70:71\nWORKDIR /%%/sub\nUSER root"),
    F("workdir-mount", "USER 70\nWORKDIR /%%\nRUN --mount=source=%%.txt,target=m cp m kept\nUSER 0", files=ONE),
    F("workdir-copy", "WORKDIR /%%\nCOPY --chown=5:6 %%.txt .", files=ONE),
    F("workdir-name", "USER nobody\nWORKDIR /%%\nUSER 70\nWORKDIR /%%-id\nRUN true\nUSER 0"),
    F("workdir-link", "RUN mkdir /%%-real && ln -s /%%-real /%%\nWORKDIR /%%/{v}\nCOPY %%.txt ../up", files=ONE),
    F("onbuild-heredoc", "", stages="FROM busybox AS %%\nONBUILD RUN <<END\necho {v} >/%%\nEND", base="%%"),
    F("onbuild-once", "", stages="FROM busybox AS %%-a\nONBUILD RUN echo {v} >>/%%\nFROM %%-a AS %%", base="%%"),
    F("syntax-check", "RUN echo {v} >/%%", head="# check=skip=all\n\n# escape=`", alone=True),
    F("onbuild", "ONBUILD RUN echo {v}\nONBUILD COPY --chown=1 a /b"),
    F("onbuild-stage", "RUN cp /triggered /%%", stages="FROM busybox AS %%\nONBUILD COPY %%.txt /triggered\nONBUILD ENV ON=1", base="%%", files=ONE),
    F("onbuild-mount", "", stages="FROM busybox AS %%\nONBUILD RUN --mount=source=%%.txt,target=/m cp /m /%%", base="%%", files=ONE),
    F("onbuild-image", "", base="triggers", files={"trigger.txt": "{v}"}),
    # Syntax.
    F("continuation", "run echo a \\\n# comment\n\n  b{v} \\  \n  >/%%"),
    F("escape", "RUN echo a `\n b >/%%\nCOPY --from=`\nshadowed /origin /%%-origin\n", head="# escape=`", alone=True),
    F("escape-argument", "ENV ES=a\\b ET=`$c EU=\"d`\"\"", head="# escape=`", alone=True),
    F("run-exec", 'RUN ["/bin/sh", "-c", "echo {v} >/%%"]'),
    F("run-shift", 'RUN echo $((1<<{v})) "<<END" >/%%'),
    F("run-environment", "RUN env | grep -v '^HOSTNAME=' | sort >/%%; umask >>/%%"),
    F("run-files", "RUN mkdir /%% && cd /%% && echo {v} >a && ln a b && ln -s a c && mkfifo d && chmod 4711 a && chown 5:6 d"),
    F("run-remove", "RUN mkdir -p /%%/d && touch /%%/d/a /%%/b\nRUN rm -r /%%/d /%%/b && mkdir /%%/d && touch /%%/d/{v}"),
    F("run-in-run", "RUN mkdir /run/%% && echo {v} >/run/%%/file"),
    F("run-network", "RUN --network=none ls /sys/class/net | grep -c eth >/%% || true"),
    F("run-root", "RUN ls -A / /etc | grep -v '^%%' >/%%", alone=True),
    F("run-hostname", "RUN hostname >/%% && echo {v} >/etc/hostname"),
    F("run-replace", "RUN mkdir -p /%%/d/e && touch /%%/f\nRUN cd /%% && rm -r d f && touch d && mkdir -m 7{v}0 f"),
    F("run-rename", "RUN mkdir -p /%%/a/b && echo {v} >/%%/a/b/c\nRUN mv /%%/a /%%/z"),
    F("run-chmod", "RUN mkdir -p /%%/a\nRUN chmod 7{v}1 /%%/a && chown 5 /%%"),
    F("run-long-names", "RUN mkdir -p /%%/$(seq -s/ 90) && ln -s $(seq -s// 70)/./{v} /%%/link && touch /%%/$(seq -s- 70) && ln /%%/1-* /%%/hard"),
    F("run-devices", "COPY --from=%% /made /%%", stages="FROM busybox AS %%\nRUN mkdir /made && mknod /made/null c 1 3 && mkfifo /made/{v}"),
    F("heredoc-run", "RUN <<END\necho {v} >/%%\nFROM=1\nEND"),
    F("heredoc-input", "RUN cat <<END >/%%\nenv {v} $HOME\nEND"),
    F("heredoc-copy", "ARG HC=x\nCOPY <<END /%%\n{v} $HC\nEND"),
    F("heredoc-quoted", "COPY <<-'END' /%%\n\t{v} $HOME \"a\"\n\tEND"),
    F("heredoc-script", "RUN <<END\n#!/bin/sh\necho {v} >/%%\nEND"),
    F("heredoc-mount", "RUN --mount=type=tmpfs,target=/%%-m <<END\necho {v} >/%%\nEND"),
    F("heredoc-arg", "ARG HA\nCOPY <<END /%%\n$HA\nEND", flags=("--build-arg=HA={v}",)),
    F("heredoc-escapes", "COPY <<END /%%\n'$PATH' \"\\$A\" \\n \\\\ $1 ${NONE:-{v}} a\\\nb\nEND"),
    F("heredoc-several", "COPY --chmod=700 <<a <<\"b\" /%%/\n{v}\na\n$b\nb\nRUN cat <<A >/%%/c && cat <<-B >/%%/d\n# {v}\nA\n\t$HOME\n\tB"),
    F("heredoc-tabs", "RUN <<-END\n\techo '\n\t{v}' >/%%\n\tEND"),
    F("heredoc-interpreter", "USER 70\nRUN <<END\n#!/bin/env sh\necho $0 {v} >/tmp/%%\nEND\nUSER 0"),
    # COPY and ADD.
    F("copy", "COPY %%.txt /%%/new/", files=ONE),
    F("copy-tree", "COPY %% /%%", files=TREE),
    F("copy-glob", 'COPY ["%%/*.txt", "%%/su?", "/%% x/"]', files=TREE),
    F("copy-mode", "COPY %%.txt /%%", files={"%%.txt": Mode("7{v}5")}),
    F("copy-rename", "COPY %% /%%", files={"%%/{v}": "same"}),
    F("copy-symlink", "COPY %%/link /%%-followed\nCOPY %% /%%", files={"%%/1": "1", "%%/2": "2", "%%/link": Link("{v}")}),
    F("copy-chown", "COPY --chown=7{v}:80 %% /%%/new/tree", files=TREE),
    F("copy-chown-user", "COPY --chown=70 %%.txt /%%-id\nCOPY --chown=nobody %%.txt /%%-name", files=ONE),
    F("copy-chown-edit", "COPY --chown=7{v}:80 %%.txt /%%", files={"%%.txt": "same"}),
    F("copy-chmod", "COPY --chmod=7{v}0 %% /%%/new", files={"%%/a": "a", "%%/sub/b": "b"}),
    F("copy-chown-arg", "ARG CO\nCOPY --chown=$CO:$CO %%.txt /%%", files={"%%.txt": "same"}, flags=("--build-arg=CO={v}",)),
    F("copy-over", "RUN mkdir -m 700 /%% /%%/sub && chown 5:5 /%% /%%/sub\nCOPY %% /%%", files=TREE),
    F("copy-through-link", "RUN mkdir /%%-real && ln -s %%-real /%%\nCOPY %%.txt /%%/", files=ONE),
    F("copy-link", "COPY --link %% /%%", files=TREE),
    F("copy-optional", "COPY %%.txt %%.none* /%%/\nCOPY %%.other* /%%-none/", files=ONE),
    F("copy-optional-ignored", "COPY %%.txt .%%* /%%/", files=ONE | {".%%rc": ""}, ignore=".%%rc"),
    F("copy-class", "COPY %%/[a-b].* %%/*/[^c].log /%%/", files=TREE),
    F("copy-onto-directory", "RUN mkdir /%%\nCOPY %%.txt /%%\nCOPY %%.txt /%%/sub/.", files=ONE),
    F("copy-onto-link", "RUN touch /%%-real && ln -s /%%-real /%%\nCOPY %%.txt /%%", files=ONE),
    F("copy-above", "COPY ../../%%.txt /../%%", files=ONE),
    F("copy-absolute-link", "COPY --from=%% /made/link /%%", stages="FROM busybox AS %%\nRUN mkdir /made && echo {v} >/file && ln -s /file /made/link"),
    F("copy-removed", "COPY --from=%% /made /%%", stages="FROM busybox AS %%\nRUN mkdir -p /made/d && touch /made/1 /made/2 /made/d/a\nRUN rm -r /made/{v} /made/d && mkdir /made/d"),
    F("copy-chmod-file", "COPY --chmod=4{v}55 --chown=nobody:root %%.txt /%%/a/b", files={"%%.txt": "same"}),
    F("copy-later-stage", "COPY --from=%%-b /made /%%", stages="FROM busybox AS %%-a\nCOPY %%.txt /made/a\nFROM scratch AS %%-b\nCOPY --from=%%-a /made /made/b", files=ONE),
    F("copy-archive", "COPY %%.tar /%%/", files={"%%.tar": archive()}),
    F("copy-stage", "COPY --from=%% /made /%%", stages=STAGE, files=ONE),
    F("copy-stage-owner", "COPY --from=%% /made /%%", stages="FROM busybox AS %%\nRUN mkdir /made && cd /made && touch a && ln a b && chown 5:{v} a && chmod 4755 a"),
    F("copy-stage-case", "COPY --from=%%-UP /made /%%", stages="FROM busybox AS %%-Up\nCOPY %%.txt /made/", files=ONE),
    F("copy-stage-number", "COPY --from=0 /made /%%", stages=STAGE, files=ONE, alone=True),
    F("add", "ADD --chown=5:6 %% /%%", files=TREE),
    F("add-archive", "ADD %%.tar %%.tgz /%%/", files={"%%.tar": archive(), "%%.tgz": archive("gz")}),
    F("add-archive-chmod", "ADD --chmod=700 %%.tar /%%/", files={"%%.tar": archive()}),
    F("add-url", "ADD {url}/file /%%/"),
    F("add-checksum", "ADD --checksum={checksum} {url}/file /%%"),
    F("add-url-file", "ADD --chown=5 --chmod=644 {url}/file?a=b /%%"),
    F("add-url-archive", "ADD {url}/context.tgz /%%/", alone=True),
    F("add-archive-bare", "RUN mkdir -p /%%/real && chmod 1777 /%%/real && ln -s real /%%/d\nADD %%.txz /%%", files={"%%.txz": bare_archive}),
    F("add-not-archive", "ADD %%.tar.gz %%.tar /%%/", files={"%%.tar.gz": "{v}", "%%.tar": ""}),
    F("add-git", "ADD {git}#v{v} /%%\nADD {git}#main:sub /%%-sub"),
    F("add-git-directory", "COPY --from=%% /made /%%", stages="FROM busybox AS %%\nADD --keep-git-dir=true {git}#v{v} /r\nRUN ls -A /r >/made"),
    # VOLUME.
    F("volume", 'RUN mkdir /%% && echo {v} >/%%/before\nVOLUME ["/%%"]\nRUN echo {v} >/%%-elsewhere'),
    F("volume-missing", "VOLUME /%% /%%-{v}"),
    F("volume-run", "VOLUME /%%\nRUN mkdir -p /%% && chown 70 /%% && echo {v} >/%%/seed"),
    F("volume-copy", "VOLUME /%%\nCOPY %%.txt /%%/\nRUN true", files=ONE),
    F("volume-stage", "RUN echo {v} >/%%/seed", stages="FROM busybox AS %%\nRUN mkdir /%%\nVOLUME /%%", base="%%"),
    F("volume-image", "RUN echo {v} >/data/seed", base="volumes"),
    F("volume-image-untouched", "RUN cat /data/old >/%%", base="volumes"),
    # RUN --mount.
    F("bind", "RUN --mount=type=bind,source=%%.txt,target=/%%-m cp /%%-m /%%", files=ONE),
    F("bind-default", "RUN --mount=target=/%%-m cp /%%-m/%%.txt /%%", files=ONE),
    F("bind-relative", "WORKDIR /%%\nRUN --mount=type=bind,src=%%.txt,dst=m cp m kept", files=ONE),
    F("bind-writable", "RUN --mount=type=bind,source=%%,target=/%%-m,rw echo x >>/%%-m/a.txt && cp /%%-m/a.txt /%%\nCOPY %%/a.txt /%%-after", files=TREE),
    F("bind-stage", "RUN --mount=type=bind,from=%%,source=/made,target=/%%-m cp /%%-m/file /%%", stages=STAGE, files=ONE),
    F("bind-ignored", "RUN --mount=type=bind,source=%%,target=/%%-m ls /%%-m >/%%", files=TREE, ignore="%%/*.log"),
    F("bind-image", "RUN --mount=type=bind,from=shadowed,target=/%%-m cp /%%-m/origin /%%"),
    F("cache", "RUN --mount=type=cache,id={unique},target=/%%-m echo {v} >/%%-m/file\nRUN --mount=type=cache,id={unique},target=/%%-m cp /%%-m/file /%%"),
    F("cache-owner", "RUN --mount=type=cache,id={unique}o,target=/%%-m/deep,uid=5,gid=6,mode=0750,sharing=locked stat -c '%u %g %a' /%%-m/deep >/%%"),
    F("cache-stage", "RUN --mount=type=cache,id={unique}s,from=%%,source=/made,target=/%%-m cp /%%-m/file /%%", stages=STAGE, files=ONE),
    F("cache-over", "RUN mkdir -m 700 /%% && touch /%%/old && chown 5 /%%\nRUN --mount=type=cache,id={unique}v,target=/%% touch /%%/new"),
    F("cache-var", "RUN mkdir /%% && touch /%%/old\nRUN --mount=type=cache,id={unique}w,target=/var/%% true"),
    F("cache-home", "RUN mkdir /%% && chown 1000 /%%\nUSER 1000\nRUN --mount=type=cache,id={unique}h,target=/%%/.cache/pip,uid=1000 touch /%%/.cache/pip/a /%%/{v}\nUSER 0"),
    F("cache-private", "RUN --mount=type=cache,id={unique}p,target=/%%-m/a,sharing=private echo {v} >/%%-m/kept"),
    F("cache-no-shell", "COPY --from=%% /made /%%", stages='FROM scratch AS %%\nCOPY --from=busybox /bin/busybox /\nRUN --mount=type=cache,target=/c ["/busybox", "mkdir", "-p", "/made/{v}"]'),
    F("cache-through-link", "RUN mkdir /%%-real && ln -s %%-real /%%\nRUN --mount=type=cache,id={unique}l,target=/%%/a/b echo {v} >/%%/file"),
    F("tmpfs-size", "RUN --mount=type=tmpfs,target=/%%-m,size={v}m cp /bin/sh /%%-m/sh 2>/dev/null; df -k /%%-m | awk '{print $2}' >/%%"),
    F("secret-required", "RUN --mount=type=secret,id=PATH,required wc -c </run/secrets/PATH >/%%", files={"%%.txt": "same"}, flags=("--secret=id=PATH,source=%%.txt",)),
    F("secret-variable", "RUN --mount=type=secret,target=/%%-d/%% cp /%%-d/%% /%%", flags=("--secret=id=%%,env=BUILD_SECRET",)),
    F("bind-over", "WORKDIR /%%\nRUN echo old >file\nRUN --mount=source=%%.txt,target=file cp file /%%-copy", files=ONE),
    F("bind-variable", "ARG BV=%%\nRUN --mount=source=$BV/link,target=/%%-m cp /%%-m /%%", files=TREE),
    F("bind-space", 'RUN --mount=type=bind,"source=%% a",target=/%%-m,ro cp /%%-m /%%', files={"%% a": "{v}"}),
    F("bind-two", "WORKDIR /%%\nRUN --mount=source=%%,target=.,rw --mount=source=%%/a.txt,target=/%%-m stat -c '%a %u %n' * sub/* /%%-m >/%%-list", files=TREE),
    F("bind-context", "RUN --mount=from=%%,target=/%%-m cp /%%-m/a.txt /%%", files=TREE, flags=("--build-context=%%=%%",)),
    F("tmpfs", "RUN --mount=type=tmpfs,target=/%%-m touch /%%-m/file && echo {v} >/%%"),
    F("tmpfs-over", "RUN mkdir /%%-m && touch /%%-m/old\nRUN --mount=type=tmpfs,target=/%%-m ls /%%-m >/%%"),
    F("secret", "RUN --mount=type=secret,id=%% cp /run/secrets/%% /%%", files={"%%.txt": "same"}, flags=("--secret=id=%%,src=%%.txt",)),
    F("secret-missing", "RUN --mount=type=secret,id=%%,target=/%%-m test -e /%%-m || echo {v} >/%%"),
    F("secret-owner", "RUN --mount=type=secret,id=%%,target=/%%-m,uid=5,mode=0440 stat -c '%u %a' /%%-m >/%%", files={"%%.txt": "same"}, flags=("--secret=id=%%,src=%%.txt",)),
    F("ssh", "RUN --mount=type=ssh stat -c '%F %a %n {v}' $SSH_AUTH_SOCK >/%%", flags=("--ssh=default={key}",)),
    # Base images. `shadowed` is local and differs from the registry's; the edit replaces the local one.
    F("from-local", "RUN cp /origin /%%", base="shadowed"),
    F("from-registry", "RUN cp /origin /%%", base="remote"),
    F("from-arg", "", head="ARG FA=remote", base="$FA", flags=("--build-arg=FA=shadowed",)),
    F("from-nested", "", head="ARG REG=docker.io/library\nARG BASE=${REG}/shadowed", base="${BASE}"),
    F("from-default", "", head='ARG EMPTY=\nARG PART="shad"', base="${EMPTY:-${PART}owed}${UNSET}${PART:+:latest}"),
    F("from-platform", "", base="--platform=$BUILDPLATFORM shadowed"),
    F("from-target-arch", "", stages="FROM shadowed AS %%-{arch}", base="%%-$TARGETARCH"),
    F("from-arch-image", "", base="shadowed${TARGETARCH:+:latest}"),
    F("from-mixed", "COPY --from=remote /origin /%%", base="shadowed", flags=("--platform=linux/{arch}",)),
    F("from-other-platform", "COPY --from=%% /made /", stages="FROM --platform=$BUILDPLATFORM shadowed AS %%\nARG TARGETARCH\nRUN --mount=source=%%.txt,target=/m mkdir /made && cat /m /origin >/made/$TARGETARCH", base="scratch", files=ONE, flags=("--platform=linux/riscv64",), alone=True),
    F("from-stage-case", "", stages="FROM shadowed AS Remote", base="remote", alone=True),
    F("from-later-stage", "COPY --from=%% /origin /%%", stages="FROM shadowed AS %%\nFROM remote AS shadowed", alone=True),
    F("from-scratch", "COPY %%.txt /", base="scratch", files=ONE, alone=True),
    F("from-only", "", base="shadowed", flags=("--label=only={v}",), alone=True),
    F("copy-image", "COPY --from=shadowed /origin /%%"),
    F("unused-stage", "", stages="FROM busybox AS %%\nRUN false"),
    F("target", "RUN false", stages=STAGE, files=ONE, flags=("--target=%%", "--label=t={v}"), alone=True),
    F("context-directory", "COPY --from=%% a.txt /%%", files=TREE, flags=("--build-context=%%=%%",)),
    F("context-image", "COPY --from=%% /origin /%%", flags=("--build-context=%%=docker-image://shadowed",)),
    F("context-ignored", "COPY --from=%% . /%%", files=TREE | {"%%/.dockerignore": "sub/{v}\n*.log"}, flags=("--build-context=%%=%%",), ignore="%%/a.txt"),
    F("context-stage", "COPY --from=%% /a.txt /%%", stages="FROM busybox AS %%\nRUN false", files=TREE, flags=("--build-context=%%=%%",)),
    F("context-base", "COPY --from=%%-b / /%%", stages="FROM %% AS %%-b\nCOPY %%/a.txt /more", files=TREE, flags=("--build-context=%%=%%",)),
    F("context-replaces-image", "", base="docker.io/library/none:latest", flags=("--build-context=none=docker-image://shadowed",)),
    F("context-git", "COPY --from=%% version sub /%%/\nRUN --mount=from=%%,target=/%%-m ls -A /%%-m >/%%/list", flags=("--build-context=%%={git}#v{v}",)),
    F("git", "", source="git", alone=True),
    # The context and the Dockerfile.
    F("ignore", "COPY %% /%%", files=TREE, ignore="%%/**/*.log\n!%%/sub/d.log"),
    F("ignore-edit", "COPY %% /%%", files={"%%/1": "", "%%/2": ""}, ignore="/%%/{v}"),
    F("ignore-directory", "COPY %% /%%", files=TREE, ignore=" %%/sub/ \n# comment\n! %%/sub/c.txt"),
    F("ignore-wildcard-exception", "COPY %% /%%", files=TREE, ignore="%%/*\n!%%/**/*.txt"),
    F("ignore-everything", "COPY . /%%", files=TREE, ignore="*\n!%%/sub\n!**/*.txt\n**/c.*", alone=True),
    F("ignore-stage", "COPY --from=%% /%% /%%", stages="FROM busybox AS %%\nRUN mkdir /%% && touch /%%/{v}", ignore="%%"),
    F("ignore-own-file", "COPY %% /%%", files=TREE | {"Dockerfile.dockerignore": "%%/sub"}, ignore="%%/a.txt", alone=True),
    F("containerignore", "COPY %% /%%", files=TREE | {".containerignore": "%%/sub"}, ignore="%%/a.txt", alone=True),
    F("containerfile", "", files={"Containerfile": "FROM remote"}),
    F("file-on-stdin", "RUN --mount=source=%%.txt,target=/m cp /m /%%", base="shadowed", files=ONE, source="file on stdin", alone=True),
    F("only-stdin", "RUN cp /origin /%%", base="shadowed", source="only stdin", alone=True),
    F("url", "RUN --mount=source=%%.txt,target=/m cp /m /%%", base="shadowed", files=ONE, source="url", alone=True),
    F("archive", "RUN --mount=source=%%.txt,target=/m cp /m /%%", base="shadowed", files=ONE, source="archive", alone=True),
]
