FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -p /tmp /srv /etc /home/app && chmod 1777 /tmp && echo page >/srv/index.html && touch /home/app/profile \
    && printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n' >/etc/passwd \
    && printf 'root:x:0:\nstaff:x:50:app\napp:x:1000:\n' >/etc/group && chown -R 1000:1000 /home/app
CMD ["sleep", "999"]
