<group id="web">
  <primitive id="web-fs" class="ocf" provider="heartbeat" type="Filesystem">
    <instance_attributes id="web-fs-is">
      <nvpair id="web-fs-device" name="device" value="/dev/disk/by-id/wwn-0x5000c50015ea71ae"/>
      <nvpair id="web-fs-directory" name="directory" value="/srv/web"/>
      <nvpair id="web-fs-type" name="fstype" value="xfs"/>
      <nvpair id="web-fs-force" name="force_unmount" value="false"/>
    </instance_attributes>
    <operations>
      <op id="web-fs-start" name="start" interval="0" timeout="120s"/>
      <op id="web-fs-stop" name="stop" interval="0" timeout="120s"/>
      <op id="web-fs-monitor" name="monitor" interval="60s" timeout="60s"/>
    </operations>
  </primitive>
  <primitive id="web-server" class="ocf" provider="heartbeat" type="nginx">
    <instance_attributes id="web-server-is">
      <nvpair id="web-server-config" name="configfile" value="/etc/nginx/nginx.conf"/>
    </instance_attributes>
    <operations>
      <op id="web-server-start" name="start" interval="0" timeout="60s"/>
      <op id="web-server-stop" name="stop" interval="0" timeout="60s"/>
      <op id="web-server-monitor" name="monitor" interval="60s" timeout="60s"/>
    </operations>
  </primitive>
</group>
